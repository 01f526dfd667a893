package leasehold

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// credentials are the TLS settings and the bearer token of a client. Their files can change at any time.
type credentials struct {
	ca, cert, key, bearerFile file

	tls    atomic.Pointer[tls.Config]
	bearer atomic.Pointer[string] // never nil; empty without a token

	tlsFiles      [][]byte            // the contents of ca, cert and key that are in use
	roots, chain  []*x509.Certificate // parsed from tlsFiles
	readingBearer sync.Mutex          // keeps a slow read from bringing back an old token
}

// A file is a setting that names a file.
type file struct {
	setting string
	path    string // empty if it is not set
}

// String shows the path, so it is only for a file that has been read.
func (f file) String() string { return fmt.Sprintf("%s (%s)", f.path, f.setting) }

// read returns the contents. Its error has the path only if that cannot be a secret, which is often given by mistake.
func (f file) read() ([]byte, error) {
	if f.path == "" {
		return nil, nil
	}
	content, err := os.ReadFile(f.path)
	var failure *fs.PathError
	switch {
	case err == nil:
		return content, nil
	case errors.As(err, &failure) && !looksLikePath(f.path):
		return nil, fmt.Errorf("%s must be the path of a file, not its contents: %w; the value is not shown, because it "+
			"may be a secret", f.setting, failure.Err)
	}
	return nil, fmt.Errorf("%s: %w", f.setting, err)
}

// looksLikePath reports whether the text names a file or directory that exists, ends in a usual extension, or is a path
// of short lower-case words. The Rust library has the same rule.
func looksLikePath(text string) bool {
	if _, err := os.Stat(text); err == nil {
		return true
	}
	if dir := filepath.Dir(text); dir != filepath.Dir(dir) {
		if info, err := os.Stat(dir); err == nil && info.IsDir() {
			return true
		}
	}
	hasExtension := slices.Contains([]string{".pem", ".key", ".crt", ".toml", ".txt"}, filepath.Ext(text))
	// A token in base64 can begin with a slash too.
	hasOnlyWords := strings.IndexAny(text, "/.~") == 0 && !longWord.MatchString(text) && text == strings.ToLower(text)
	return (hasExtension || hasOnlyWords) && !strings.Contains(text, "://") && !strings.ContainsAny(text, "=\n")
}

var longWord = regexp.MustCompile(`[^/._-]{16}`)

func loadCredentials(config Config) (*credentials, error) {
	var empty []string
	fromEnv := func(variable string) file {
		value, isSet := config.lookupEnv(variable)
		if isSet && trim(value) == "" {
			empty = append(empty, variable)
		}
		return file{variable, trim(value)}
	}
	c := &credentials{bearerFile: file{"Config.BearerFile", trim(config.BearerFile)}}
	if config.TLS == nil {
		c.ca, c.cert, c.key = fromEnv("LEASEHOLD_CA"), fromEnv("LEASEHOLD_CERT"), fromEnv("LEASEHOLD_KEY")
	}
	if config.BearerFile == "" {
		c.bearerFile = fromEnv("LEASEHOLD_BEARER_FILE")
	} else if c.bearerFile.path == "" {
		empty = append(empty, c.bearerFile.setting)
	}
	// An empty variable often comes from a template with a missing value. It must not turn TLS or authentication off.
	if len(empty) > 0 {
		return nil, badField(empty[0], "empty", "the path of a file; set it, or unset the variable")
	}
	for _, secret := range []file{c.bearerFile, c.cert, c.key} {
		if secret.path != "" && config.TLS == nil && c.ca.path == "" {
			return nil, newError("BAD_FIELD", "%s needs TLS; set Config.TLS or LEASEHOLD_CA", secret.setting)
		}
	}
	if (c.cert.path == "") != (c.key.path == "") {
		return nil, newError("BAD_FIELD", "LEASEHOLD_CERT and LEASEHOLD_KEY must be set together")
	}
	c.tls.Store(config.TLS.Clone())
	if err := cmp.Or(c.readTLS(), c.readBearer()); err != nil {
		return nil, newError("BAD_FIELD", "%v", err)
	}
	return c, nil
}

// readBearer loads the bearer token. After an error, the old token stays in use.
func (c *credentials) readBearer() error {
	c.readingBearer.Lock()
	defer c.readingBearer.Unlock()
	content, err := c.bearerFile.read()
	if err != nil {
		return err
	}
	token := trim(string(content))
	if c.bearerFile.path != "" && token == "" {
		return fmt.Errorf("%s is empty; write the bearer token into it", c.bearerFile)
	}
	if strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }) {
		return fmt.Errorf("%s has no bearer token; allowed: one line of printable ASCII, saved as UTF-8", c.bearerFile)
	}
	c.bearer.Store(&token)
	return nil
}

// readTLS loads the TLS files, and applies them only if all are valid. It is not safe for concurrent use.
func (c *credentials) readTLS() error {
	ca, caErr := c.ca.read()
	cert, certErr := c.cert.read()
	key, keyErr := c.key.read()
	contents := [][]byte{ca, cert, key}
	if err := cmp.Or(caErr, certErr, keyErr); err != nil || c.ca.path == "" || slices.EqualFunc(contents, c.tlsFiles, bytes.Equal) {
		return err
	}
	roots, err := c.ca.certificates(ca)
	if err != nil {
		return err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	for _, root := range roots {
		config.RootCAs.AddCert(root)
	}
	var chain []*x509.Certificate
	if c.cert.path != "" {
		chain, certErr = c.cert.certificates(cert)
		key, keyErr = c.key.privateKey(key)
		if err := cmp.Or(certErr, keyErr); err != nil {
			return err
		}
		pair, err := tls.X509KeyPair(encodeChain(chain), key)
		if err != nil {
			return fmt.Errorf("%s must match the first certificate in %s: %w", c.key, c.cert, err)
		}
		if key, isEC := chain[0].PublicKey.(*ecdsa.PublicKey); isEC && key.Curve != elliptic.P256() && key.Curve != elliptic.P384() {
			return fmt.Errorf("%s has a key of the kind %s; allowed: RSA, P-256, P-384 and Ed25519", c.key, key.Params().Name)
		}
		// With Certificates, crypto/tls would withhold a certificate of another CA, and the client would be anonymous.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	if err := c.checkDates(roots, chain); err != nil {
		return err
	}
	c.tls.Store(config)
	c.tlsFiles, c.roots, c.chain = contents, roots, chain
	return nil
}

// checkDates keeps valid certificates in use if their successors are expired or not yet valid. Invalid ones are always
// replaced, because the clock may be wrong. One valid CA is enough, but all certificates of a chain must be valid.
func (c *credentials) checkDates(roots, chain []*x509.Certificate) error {
	const problem = "%s is expired or not yet valid; install a certificate that is valid now, or correct the clock"
	switch {
	case c.tlsFiles == nil:
	case slices.Contains(validity(c.roots), true) && !slices.Contains(validity(roots), true):
		return fmt.Errorf(problem, c.ca.path)
	case !slices.Contains(validity(c.chain), false) && slices.Contains(validity(chain), false):
		return fmt.Errorf(problem, c.cert.path)
	}
	return nil
}

// validity reports for each certificate whether it is valid now.
func validity(certificates []*x509.Certificate) (areValid []bool) {
	now := time.Now()
	for _, certificate := range certificates {
		areValid = append(areValid, !now.Before(certificate.NotBefore) && !now.After(certificate.NotAfter))
	}
	return areValid
}

// reload reads the files every second. It has its own goroutine, so that a slow disk does not delay renewals.
func (c *credentials) reload(ctx context.Context, logger *slog.Logger) {
	for failed := false; (c.ca.path != "" || c.bearerFile.path != "") && sleep(ctx, time.Second); {
		err := errors.Join(c.readTLS(), c.readBearer())
		if err != nil && !failed {
			logger.Warn("leasehold: cannot reload the credentials; keeping the old ones", "error", err)
		}
		failed = err != nil
	}
}

// afterRotation returns the link for an immediate retry, if the server has refused a credential that the client has
// since replaced. Otherwise it returns nil. bearer is the token that the refused request had.
func (l *link) afterRotation(refusal *Error, bearer string) *link {
	if refusal == nil || !refusal.isUnauthenticated() && refusal.Reason != "NOT_ALLOWED" {
		return nil
	}
	n, credentials := l.node, l.node.cluster.credentials
	// A connection keeps its certificate until it is refused, because the servers may not accept the new one yet.
	if dialed := l.tls.Load(); dialed != nil && dialed != credentials.tls.Load() {
		n.mu.Lock()
		l.isRetired = true
		n.mu.Unlock()
		return n.link(l.lane)
	}
	if refusal.isUnauthenticated() {
		_ = credentials.readBearer() // reload logs the error.
		if *credentials.bearer.Load() != bearer {
			return l
		}
	}
	return nil
}
