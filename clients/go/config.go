package leasehold

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Config configures a [Client] or a [Store]. The zero Config takes everything from the environment variables that the
// leasehold CLI reads. Their values are trimmed. A variable that names a file must be unset or not empty.
type Config struct {
	// Endpoints are the addresses of 1 to 64 nodes, as "host:port". List all nodes, although the client discovers the
	// others from the first that responds. A host name expands to all its IP addresses. A TCP load balancer also works.
	// An entry may have several addresses, separated by commas. Default: LEASEHOLD_ENDPOINTS.
	Endpoints []string

	// Stores are the addresses for [NewStore], in the same form. All stores must have the same database, because each
	// database has its own high-water marks. Default: LEASEHOLD_STORE.
	Stores []string

	// ClusterID is the id of the only cluster that the client may use, as "leasehold status" shows it. Default:
	// LEASEHOLD_CLUSTER_ID, or else the cluster that answers at the endpoints. Without a configured id, the client
	// switches to a new cluster if it has no valid lease and every endpoint belongs to the new one, for example after a
	// restore.
	ClusterID string

	// Holder is a human-readable name for this client: at most 256 bytes. Default: "host/pid/program".
	Holder string

	// Timeout limits a call with all its requests and retries: 1 ms to 1 h. An acquire also gets its [Options.Wait],
	// and each page of a list has its own limit. Default: 10 s.
	Timeout time.Duration

	// TLS encrypts all connections. Default: TLS if LEASEHOLD_CA points to the nodes' CA certificate, with the client's
	// certificate in LEASEHOLD_CERT and LEASEHOLD_KEY. The client reloads these files within two seconds of a change,
	// unless the new ones are invalid or expired. An open connection keeps its certificate until a server refuses it.
	TLS *tls.Config

	// BearerFile is the path of a file with a bearer token, which needs TLS. The client reloads the file within two
	// seconds of a change, and immediately if a server refuses the token. It then retries with the new token, so a
	// rotation causes no error. NOT_AUTHENTICATED ends a call only after every node has refused the token or has failed.
	// Default: LEASEHOLD_BEARER_FILE.
	BearerFile string

	// Logger gets one line for each stop notice and each lost lease, with the cause. It also gets the warnings about
	// failures that no call can return, such as an outage during an endless wait. A logger that blocks or panics
	// stops neither a renewal nor a call. Default: [slog.Default].
	Logger *slog.Logger

	// IgnoreEnv makes the client ignore all LEASEHOLD_* variables, for example if a process uses two clusters.
	IgnoreEnv bool

	transport http.RoundTripper // replaces the network in tests
	logs      *logQueue         // behind Logger, once the defaults are applied
}

// lookupEnv returns the exact value of a variable.
func (c Config) lookupEnv(variable string) (value string, isSet bool) {
	if c.IgnoreEnv {
		return "", false
	}
	return os.LookupEnv(variable)
}

// getenv returns the trimmed value of a variable.
func (c Config) getenv(variable string) string {
	value, _ := c.lookupEnv(variable)
	return trim(value)
}

// withDefaults checks the fields, and fills those that are empty.
func (c Config) withDefaults() (Config, error) {
	c.ClusterID = cmp.Or(trim(c.ClusterID), c.getenv("LEASEHOLD_CLUSTER_ID"))
	c.Holder = cmp.Or(c.Holder, defaultHolder())
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.logs = &logQueue{}
	c.Logger = slog.New(queuedHandler{c.logs, cmp.Or(c.Logger, slog.Default()).Handler})
	switch {
	case c.Timeout < time.Millisecond || c.Timeout > time.Hour:
		return c, badField("Config.Timeout", c.Timeout, "1 ms to 1 h")
	case len(c.ClusterID) > 256 || strings.ContainsFunc(c.ClusterID, isNotGraphic):
		return c, badField("the cluster id", strconv.Quote(c.ClusterID),
			"the id that `leasehold status` shows, in Config.ClusterID or LEASEHOLD_CLUSTER_ID")
	}
	return c, checkText("Config.Holder", c.Holder)
}

// addresses checks the endpoints (by default those in listed, from the environment), and returns them as host:port.
func (s *service) addresses(endpoints []string, listed string, usesTLS bool) ([]string, error) {
	field := "an endpoint in " + s.variable
	if len(endpoints) > 0 {
		field, listed = "an endpoint in "+s.setting, strings.Join(endpoints, ",")
	}
	endpoints = splitTrimmed(listed, ",")
	if len(endpoints) == 0 || len(endpoints) > 64 {
		return nil, badField("the number of endpoints", len(endpoints), "1 to 64, as host:port; set "+s.setting+" or "+s.variable)
	}
	scheme, allowed := "http://", "host:port, separated by commas; for https://, set Config.TLS or LEASEHOLD_CA"
	if usesTLS {
		scheme, allowed = "https://", "host:port or https://host:port, separated by commas; this client uses TLS"
	}
	// This check comes first, because a comma in a password splits its endpoint.
	if strings.Contains(listed, "@") {
		return nil, badField(field, "a URL with a user name or password", allowed)
	}
	var addresses []string
	for _, endpoint := range endpoints {
		address := strings.TrimSuffix(endpoint, "/")
		if len(address) >= len(scheme) && strings.EqualFold(address[:len(scheme)], scheme) {
			address = address[len(scheme):]
		}
		if !isAddress(address) {
			if start, _, hasQuery := strings.Cut(endpoint, "?"); hasQuery { // It may contain a secret.
				endpoint = start + "?..."
			}
			return nil, badField(field, strconv.Quote(endpoint), allowed)
		}
		addresses = append(addresses, address)
	}
	return addresses, nil
}

var nameAndPort = regexp.MustCompile(`^[\w.-]+:[0-9]+$`)

func isAddress(address string) bool {
	_, port, _ := net.SplitHostPort(address) // After an error, the port is empty.
	number, portErr := strconv.ParseUint(port, 10, 16)
	_, ipErr := netip.ParseAddrPort(address)
	return portErr == nil && number > 0 && (ipErr == nil || nameAndPort.MatchString(address))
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
