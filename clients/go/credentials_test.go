package leasehold_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"iter"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// startSecureCluster returns the address of a node, and the directory with its certificates and its access file.
func startSecureCluster(t *testing.T, access, tlsSettings string) (node, dir string) {
	dir = t.TempDir()
	command(t, "certs", dir, "--client", "worker", "--client", "nobody")
	return startCluster(t, fmt.Sprintf(`access = %q
		tls = { ca = "%s/ca.pem", certificate = "%[2]s/server.pem", key = "%[2]s/server.key"%s }`,
		write(t, dir, "access.toml", access), dir, tlsSettings),
		"--ca", dir+"/ca.pem", "--cert", dir+"/worker.pem", "--key", dir+"/worker.key"), dir
}

// accepting returns an access file for the certificate "worker" and these bearer tokens.
func accepting(tokens ...string) string {
	access := `rule = [{ principals = ["cn:worker", "bearer:app"], resources = [""], may = ["admin", "hold", "inspect"] }]`
	for _, token := range tokens {
		access += fmt.Sprintf("\n[[bearer]]\nname = 'app'\nsha256 = '%x'", sha256.Sum256([]byte(token)))
	}
	return access
}

func read(t *testing.T, dir, name string) string {
	content, err := os.ReadFile(filepath.Join(dir, name))
	must(t, err)
	return string(content)
}

func TestWaitersObserversAndWorkersSeeNoErrorDuringABearerRotation(t *testing.T) {
	t.Parallel()
	node, dir := startSecureCluster(t, accepting("old", "new"), ", require_client_certificate = false")
	var logged syncBuffer
	config := leasehold.Config{
		Endpoints: []string{node}, TLS: &tls.Config{RootCAs: x509.NewCertPool()}, Logger: slog.New(slog.NewTextHandler(&logged, nil)),
	}
	config.TLS.RootCAs.AppendCertsFromPEM([]byte(read(t, dir, "ca.pem")))
	config.BearerFile = write(t, dir, "rotated", "old")
	client := connect(t, config)
	config.BearerFile, config.Logger = write(t, dir, "forgotten", "old"), slog.New(slog.DiscardHandler)
	forgotten := connect(t, config)

	lease := acquire(t, client, "a", leasehold.Options{})
	var results [2]chan error
	for i, waiter := range []*leasehold.Client{forgotten, client} {
		results[i] = make(chan error, 1)
		go func() { results[i] <- errorOf(waiter.Acquire(t.Context(), "a", leasehold.Options{Wait: testTimeout})) }()
		waitFor(t, "the waiter", func() bool {
			resources, err := client.List(t.Context(), "a")
			return err == nil && resources[0].QueueLength == i+1
		})
	}
	next, stop := iter.Pull2(client.Observe(t.Context(), "a"))
	defer stop()
	next()
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	started, left := make(chan struct{}, 10), make(chan error, 1)
	go func() {
		left <- client.RunShards(ctx, "g", 1, "w", leasehold.ShardOptions{}, func(ctx context.Context, _ *leasehold.Shard) error {
			started <- struct{}{}
			<-ctx.Done()
			return nil
		})
	}()
	<-started

	write(t, dir, "rotated", "new")
	must(t, os.Rename(write(t, dir, "next.toml", accepting("new")), dir+"/access.toml"))
	fails(t, <-results[0], "NOT_AUTHENTICATED")
	must(t, lease.Release(t.Context()))
	must(t, <-results[1])
	for holder, err, _ := next(); holder == nil; holder, err, _ = next() {
		must(t, err)
	}
	leave()
	if must(t, <-left); len(started) > 0 || logged.contains("WARN") || logged.contains("ERROR") {
		t.Errorf("the rotation has disturbed the worker: %s", &logged.text)
	}
}

// expired returns an expired certificate of the CA in dir, and its key.
func expired(t *testing.T, dir string) (cert, key string) {
	ca, err := tls.LoadX509KeyPair(dir+"/ca.pem", dir+"/ca.key")
	must(t, err)
	public, private, err := ed25519.GenerateKey(nil)
	must(t, err)
	template := &x509.Certificate{DNSNames: []string{"worker"}, NotBefore: time.Unix(1e9, 0), NotAfter: time.Unix(1e9+1, 0)}
	certBytes, err := x509.CreateCertificate(rand.Reader, template, ca.Leaf, public, ca.PrivateKey)
	must(t, err)
	keyBytes, err := x509.MarshalPKCS8PrivateKey(private)
	must(t, err)
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certBytes})),
		string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyBytes}))
}

func TestANewCertificateReplacesARefusedOneButAnExpiredOneReplacesNone(t *testing.T) {
	// Any permission is enough to connect, so the client keeps its connection when a Get is refused.
	access := strings.Replace(accepting(), "}]", `}, { principals = ["cn:nobody"], resources = ["b"], may = ["hold"] }]`, 1)
	node, dir := startSecureCluster(t, access, "")
	relay, used := startRelay(t, node), t.TempDir()
	use := func(cert, key string) { // in one file, so that both change together
		must(t, os.Rename(write(t, used, "next", cert+key), used+"/pair.pem"))
	}
	t.Setenv("LEASEHOLD_CA", dir+"/ca.pem")
	t.Setenv("LEASEHOLD_CERT", used+"/pair.pem")
	t.Setenv("LEASEHOLD_KEY", used+"/pair.pem")
	var logged syncBuffer
	config := leasehold.Config{Endpoints: []string{relay.address}, Logger: slog.New(slog.NewTextHandler(&logged, nil))}

	use(read(t, dir, "nobody.pem"), read(t, dir, "nobody.key"))
	client := connect(t, config)
	fails(t, errorOf(client.Get(t.Context(), "a")), "NOT_ALLOWED")
	use(read(t, dir, "worker.pem"), read(t, dir, "worker.key"))
	waitFor(t, "the new certificate", func() bool { return errorOf(client.Get(t.Context(), "a")) == nil })

	use(expired(t, dir))
	waitFor(t, "a warning", func() bool { return logged.contains("is expired") })
	relay.switchTo(node)
	must(t, errorOf(client.Get(t.Context(), "a")))
	if err := errorOf(connect(t, config).Get(t.Context(), "a")); !strings.Contains(fmt.Sprint(err), "LEASEHOLD_CERT") {
		t.Errorf("a new client with the expired certificate has got %v", err)
	}
}

func TestAnUntrustedCertificateIsAnErrorEvenIfTheServerNeedsNone(t *testing.T) {
	node, dir := startSecureCluster(t, accepting(), ", require_client_certificate = false")
	untrusted := t.TempDir()
	command(t, "certs", untrusted, "--client", "worker")
	t.Setenv("LEASEHOLD_CA", dir+"/ca.pem")
	t.Setenv("LEASEHOLD_CERT", untrusted+"/worker.pem")
	t.Setenv("LEASEHOLD_KEY", untrusted+"/worker.key")
	err := errorOf(connect(t, leasehold.Config{Endpoints: []string{node}}).Get(t.Context(), "a"))
	fails(t, err, "BAD_CERTIFICATE", "LEASEHOLD_CERT")
}

func TestAConnectionThatEndsWithoutAnAlertStillGetsItsHint(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	command(t, "certs", dir)
	pair, err := tls.LoadX509KeyPair(dir+"/server.pem", dir+"/server.key")
	must(t, err)
	trusting := &tls.Config{RootCAs: x509.NewCertPool()}
	trusting.RootCAs.AppendCertsFromPEM([]byte(read(t, dir, "ca.pem")))
	for hint, config := range map[string]*tls.Config{"LEASEHOLD_CA": nil, "LEASEHOLD_CERT": trusting} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		defer listener.Close()
		go func() {
			for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
				if config != nil {
					tls.Server(socket, &tls.Config{Certificates: []tls.Certificate{pair}}).Handshake()
				}
				socket.Close()
			}
		}()
		client := connect(t, leasehold.Config{Endpoints: []string{listener.Addr().String()}, TLS: config, Timeout: time.Second})
		waitFor(t, hint, func() bool { return strings.Contains(errorOf(client.Get(t.Context(), "a")).Error(), hint) })
	}
}

func TestASecretInPlaceOfAFileNameIsNotPrinted(t *testing.T) {
	dir := t.TempDir()
	command(t, "certs", dir, "--client", "worker")
	valid := map[string]string{
		"LEASEHOLD_CA": dir + "/ca.pem", "LEASEHOLD_CERT": dir + "/worker.pem", "LEASEHOLD_KEY": dir + "/worker.key",
		"LEASEHOLD_BEARER_FILE": write(t, dir, "token", "token"),
	}
	errorWith := func(variable, value string, hasCA bool) error {
		for name, path := range valid {
			t.Setenv(name, path)
		}
		if !hasCA {
			must(t, os.Unsetenv("LEASEHOLD_CA"))
		}
		t.Setenv(variable, value)
		return errorOf(leasehold.New(leasehold.Config{}))
	}
	for variable := range valid {
		for _, secret := range []string{
			"eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJTRUNSRVQifQ.SECRETc2lnbmF0dXJl", "SECRET", "/SECRET+a/b==", strings.Repeat("SECRET", 100),
			"SECRET.abc", "postgres://ann:SECRET@host/ca.pem", "-----BEGIN PRIVATE KEY-----\nSECRET\n-----END PRIVATE KEY-----\n",
		} {
			for _, hasCA := range []bool{true, false} {
				if err := errorWith(variable, secret, hasCA); err == nil || strings.Contains(err.Error(), "SECRET") {
					t.Errorf("%s: got %v", variable, err)
				}
			}
		}
		for _, path := range []string{"/not/mounted/token", dir + "/Missing", "certs/Ann.key"} {
			fails(t, errorWith(variable, path, true), "BAD_FIELD", variable, path)
		}
	}
}

func TestASecretInAnEndpointIsNotPrinted(t *testing.T) {
	for _, endpoints := range []string{
		"https://app:SECRET@host:7100", "app:SECRET,SECRET@host:7100", "host:7100,http://host:7100/?token=SECRET",
	} {
		t.Setenv("LEASEHOLD_ENDPOINTS", endpoints)
		t.Setenv("LEASEHOLD_STORE", endpoints)
		for _, err := range []error{errorOf(leasehold.New(leasehold.Config{})), errorOf(leasehold.NewStore(leasehold.Config{}))} {
			if fails(t, err, "BAD_FIELD", "host:port"); strings.Contains(fmt.Sprintf("%#v", err), "SECRET") {
				t.Errorf("got %#v", err)
			}
		}
	}
}
