package leasehold

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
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

	tlsFiles      [][]byte   // the contents of ca, cert and key that are in use
	readingBearer sync.Mutex // keeps a slow read from bringing back an old token
}

// A file is a setting that names a file.
type file struct {
	setting string
	path    string // empty if it is not set
}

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
	fromEnv := func(variable string) file { return file{variable, config.getenv(variable)} }
	c := &credentials{bearerFile: file{"Config.BearerFile", config.BearerFile}}
	if config.BearerFile == "" {
		c.bearerFile = fromEnv("LEASEHOLD_BEARER_FILE")
	}
	if config.TLS == nil {
		c.ca, c.cert, c.key = fromEnv("LEASEHOLD_CA"), fromEnv("LEASEHOLD_CERT"), fromEnv("LEASEHOLD_KEY")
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
	token := strings.TrimSpace(string(content))
	if c.bearerFile.path != "" && (token == "" || strings.ContainsFunc(token, isNotGraphic)) {
		return fmt.Errorf("%s has no bearer token; allowed: one word of ASCII", c.bearerFile.path)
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
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	if !config.RootCAs.AppendCertsFromPEM(ca) {
		return fmt.Errorf("%s (LEASEHOLD_CA) has no certificate in PEM format", c.ca.path)
	}
	if c.cert.path != "" {
		pair, err := tls.X509KeyPair(cert, key)
		if err != nil {
			return fmt.Errorf("%s and %s are not a valid certificate and key pair: %w", c.cert.path, c.key.path, err)
		}
		// With Certificates, crypto/tls would withhold a certificate of another CA, and the client would be anonymous.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	if err := c.checkDates(ca, cert); err != nil {
		return err
	}
	c.tls.Store(config)
	c.tlsFiles = contents
	return nil
}

// checkDates keeps valid certificates in use if their successors are expired or not yet valid. Invalid ones are always
// replaced, because the clock may be wrong. One valid CA is enough, but all certificates of a chain must be valid.
func (c *credentials) checkDates(ca, cert []byte) error {
	const problem = "%s is expired or not yet valid; install a certificate that is valid now, or correct the clock"
	switch {
	case c.tlsFiles == nil:
	case slices.Contains(validity(c.tlsFiles[0]), true) && !slices.Contains(validity(ca), true):
		return fmt.Errorf(problem, c.ca.path)
	case !slices.Contains(validity(c.tlsFiles[1]), false) && slices.Contains(validity(cert), false):
		return fmt.Errorf(problem, c.cert.path)
	}
	return nil
}

// validity reports for each certificate of a PEM file whether it is valid now.
func validity(content []byte) (areValid []bool) {
	now := time.Now()
	for block, rest := pem.Decode(content); block != nil; block, rest = pem.Decode(rest) {
		if certificate, err := x509.ParseCertificate(block.Bytes); err == nil {
			areValid = append(areValid, !now.Before(certificate.NotBefore) && !now.After(certificate.NotAfter))
		}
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
