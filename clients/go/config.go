package leasehold

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// Config configures a [Client] or a [Store]. The zero Config takes everything from the environment variables that the
// leasehold CLI reads.
type Config struct {
	// Endpoints are the addresses of 1 to 64 nodes, as "host:port". List all nodes, although the client discovers the
	// others from the first that responds. A host name expands to all its IP addresses. A TCP load balancer also works.
	// Default: LEASEHOLD_ENDPOINTS, separated by commas.
	Endpoints []string

	// Stores are the addresses for [NewStore], in the same form. All stores must have the same database, because each
	// database has its own high-water marks. Default: LEASEHOLD_STORE, separated by commas.
	Stores []string

	// ClusterID is the id of the only cluster that the client may use, as "leasehold status" shows it. Default:
	// LEASEHOLD_CLUSTER_ID, or else the cluster that answers at the endpoints. Without a configured id, the client
	// switches to a new cluster if it holds no lease and every endpoint belongs to the new one, for example after a
	// restore.
	ClusterID string

	// Holder is a human-readable name for this client: at most 256 bytes. Default: "host/pid/program".
	Holder string

	// Timeout limits a request with all its retries: 1 ms to 1 h. The time in the queue of a resource does not count.
	// Default: 10 s.
	Timeout time.Duration

	// TLS encrypts all connections. Default: TLS if LEASEHOLD_CA points to the nodes' CA certificate, with the client's
	// certificate in LEASEHOLD_CERT and LEASEHOLD_KEY. The client reloads these files within two seconds of a change.
	TLS *tls.Config

	// BearerFile is the path of a file with a bearer token, which needs TLS. The client reloads the file within two
	// seconds of a change. Default: LEASEHOLD_BEARER_FILE.
	BearerFile string

	// Logger gets one line for each stop notice and each lost lease, with the cause. It also gets the warnings about
	// failures that no call can return, such as an outage during an endless wait. Default: [slog.Default].
	Logger *slog.Logger

	transport http.RoundTripper // replaces the network in tests
}

// withDefaults checks the fields, and fills those that are empty.
func (c Config) withDefaults() (Config, error) {
	c.ClusterID = cmp.Or(c.ClusterID, strings.TrimSpace(os.Getenv("LEASEHOLD_CLUSTER_ID")))
	c.Holder = cmp.Or(c.Holder, defaultHolder())
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.Logger = cmp.Or(c.Logger, slog.Default())
	switch {
	case c.Timeout < time.Millisecond || c.Timeout > time.Hour:
		return c, badField("Config.Timeout", c.Timeout, "1 ms to 1 h")
	case len(c.ClusterID) > 256 || strings.ContainsFunc(c.ClusterID, isNotGraphic):
		return c, badField("the cluster id", strconv.Quote(c.ClusterID), "the id that `leasehold status` shows")
	}
	return c, checkText("Config.Holder", c.Holder)
}

// addresses checks the endpoints (by default from the environment), and returns them as host:port.
func (s *service) addresses(endpoints []string, usesTLS bool) ([]string, error) {
	if listed := os.Getenv(s.variable); len(endpoints) == 0 && listed != "" {
		endpoints = strings.Split(listed, ",")
	}
	if len(endpoints) == 0 || len(endpoints) > 64 {
		return nil, badField("the number of endpoints", len(endpoints), "1 to 64; set "+s.setting+" or "+s.variable)
	}
	scheme, allowed := "http://", "host:port; for https://, set Config.TLS or LEASEHOLD_CA"
	if usesTLS {
		scheme, allowed = "https://", "host:port or https://host:port, because this client uses TLS"
	}
	var addresses []string
	for _, endpoint := range endpoints {
		address := strings.TrimSuffix(strings.TrimPrefix(strings.TrimSpace(endpoint), scheme), "/")
		if !isAddress(address) {
			return nil, badField("an endpoint", strconv.Quote(endpoint), allowed)
		}
		addresses = append(addresses, address)
	}
	return addresses, nil
}

func isAddress(address string) bool {
	host, port, err := net.SplitHostPort(address)
	number, portErr := strconv.ParseUint(port, 10, 16)
	return err == nil && portErr == nil && number > 0 && host != "" && !strings.ContainsAny(host, "/ ,@")
}

func isNotGraphic(r rune) bool { return r <= ' ' || r > '~' }

func defaultHolder() string {
	host, _ := os.Hostname() // The name is only for display, so it may lack the host.
	program, _ := os.Executable()
	short := func(text string) string {
		text = strings.Join(strings.FieldsFunc(text, isNotGraphic), "")
		return text[:min(len(text), 60)]
	}
	return fmt.Sprintf("%s/%d/%s", short(host), os.Getpid(), short(filepath.Base(program)))
}

// credentials are the TLS settings and the bearer token of a client. Their files can change at any time.
type credentials struct {
	ca, cert, key, bearerFile string // paths, or empty

	contents map[string][]byte // the contents of the loaded files, by path
	tls      atomic.Pointer[tls.Config]
	bearer   atomic.Pointer[string]
}

func loadCredentials(config Config) (*credentials, error) {
	c := &credentials{bearerFile: cmp.Or(config.BearerFile, os.Getenv("LEASEHOLD_BEARER_FILE"))}
	if config.TLS == nil {
		c.ca, c.cert, c.key = os.Getenv("LEASEHOLD_CA"), os.Getenv("LEASEHOLD_CERT"), os.Getenv("LEASEHOLD_KEY")
	}
	switch secret := cmp.Or(c.bearerFile, c.cert, c.key); {
	case secret != "" && config.TLS == nil && c.ca == "":
		return nil, newError("BAD_FIELD", "%s needs TLS; set Config.TLS or LEASEHOLD_CA", secret)
	case (c.cert == "") != (c.key == ""):
		return nil, newError("BAD_FIELD", "LEASEHOLD_CERT and LEASEHOLD_KEY must be set together")
	}
	c.tls.Store(config.TLS.Clone())
	if err := c.read(); err != nil {
		return nil, newError("BAD_FIELD", "%v", err)
	}
	return c, nil
}

// read loads the files, and applies them only if all are valid.
func (c *credentials) read() error {
	contents := map[string][]byte{}
	for _, path := range []string{c.ca, c.cert, c.key, c.bearerFile} {
		if path == "" {
			continue
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		contents[path] = content
	}
	if maps.EqualFunc(contents, c.contents, bytes.Equal) {
		return nil
	}
	token := strings.TrimSpace(string(contents[c.bearerFile]))
	if c.bearerFile != "" && (token == "" || strings.ContainsFunc(token, isNotGraphic)) {
		return fmt.Errorf("%s has no bearer token; allowed: one word of ASCII", c.bearerFile)
	}
	if c.ca != "" {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		if !config.RootCAs.AppendCertsFromPEM(contents[c.ca]) {
			return fmt.Errorf("%s (LEASEHOLD_CA) has no certificate in PEM format", c.ca)
		}
		if c.cert != "" {
			pair, err := tls.X509KeyPair(contents[c.cert], contents[c.key])
			if err != nil {
				return fmt.Errorf("%s and %s are not a valid certificate and key pair: %w", c.cert, c.key, err)
			}
			config.Certificates = []tls.Certificate{pair}
		}
		c.tls.Store(config)
	}
	if token != "" {
		c.bearer.Store(&token)
	}
	c.contents = contents
	return nil
}

// reload reads the files every second. It has its own goroutine, so that a slow disk does not delay renewals.
func (c *credentials) reload(ctx context.Context, logger *slog.Logger) {
	for failed := false; len(c.contents) > 0 && sleep(ctx, time.Second); {
		err := c.read()
		if err != nil && !failed {
			logger.Warn("leasehold: cannot reload the credentials; keeping the old ones", "error", err)
		}
		failed = err != nil
	}
}
