package leasehold_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/hooks"
)

// testTimeout limits every wait for a state. It is long, because the machine may be busy.
const testTimeout = 2 * time.Minute

var (
	binary = cmp.Or(os.Getenv("LEASEHOLD_BINARY"), "leasehold")
	// lookups counts the queries to the fake DNS server, which never responds.
	lookups atomic.Int64
	// portsTried keeps freeAddress from returning a port twice.
	portsTried atomic.Int64
)

func TestMain(m *testing.M) {
	if os.Getenv("LEASEHOLD_ENDPOINTS") == "" {
		log.Fatal("the tests need a cluster; run them with `leasehold dev -- go test -race ./...`")
	}
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		lookups.Add(1)
		<-ctx.Done()
		return nil, ctx.Err()
	}}
	// The warnings of a hundred passing tests would push a failure out of the end of the output.
	if flag.Parse(); !testing.Verbose() {
		log.SetOutput(io.Discard)
	}
	m.Run()
}

func endpoints() []string { return strings.Split(os.Getenv("LEASEHOLD_ENDPOINTS"), ",") }

// begin returns a client of the cluster in the environment, and a new resource. The test runs in parallel.
func begin(t *testing.T) (*leasehold.Client, string) {
	t.Parallel()
	return connect(t, leasehold.Config{}), newResource(t)
}

func newResource(t *testing.T) string { return t.Name() + "/" + rand.Text() }

func connect(t *testing.T, config leasehold.Config) *leasehold.Client {
	t.Helper()
	config.Timeout = cmp.Or(config.Timeout, testTimeout)
	client, err := leasehold.New(config)
	must(t, err)
	t.Cleanup(func() {
		defer hooks.Discard(client)
		must(t, client.Close())
	})
	return client
}

func acquire(t *testing.T, client *leasehold.Client, resource string, options leasehold.Options) *leasehold.Lease {
	t.Helper()
	options.TTL = cmp.Or(options.TTL, time.Hour)
	lease, err := client.Acquire(t.Context(), resource, options)
	must(t, err)
	return lease
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func reasonOf(err error) string {
	details := &leasehold.Error{}
	errors.As(err, &details)
	return details.Reason
}

// fails checks the reason of an error, and that its text has all the words.
func fails(t *testing.T, err error, reason string, words ...string) {
	t.Helper()
	if reasonOf(err) != reason {
		t.Fatalf("got %q (%v), want %s", reasonOf(err), err, reason)
	}
	for _, word := range words {
		if !strings.Contains(err.Error(), word) {
			t.Fatalf("%q does not name %q", err, word)
		}
	}
}

func matches(t *testing.T, err error, kinds ...error) {
	t.Helper()
	for _, kind := range kinds {
		if !errors.Is(err, kind) {
			t.Fatalf("%v does not match %q", err, kind)
		}
	}
}

func waitFor(t *testing.T, state string, isReached func() bool) {
	t.Helper()
	for began := time.Now(); !isReached(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > testTimeout {
			t.Fatalf("timed out waiting for %s", state)
		}
	}
}

// waitForRenewal waits until the remaining time of the lease has grown.
func waitForRenewal(t *testing.T, lease *leasehold.Lease) {
	t.Helper()
	least := lease.Remaining()
	waitFor(t, "a renewal", func() bool {
		left := lease.Remaining()
		must(t, lease.Check())
		least = min(least, left)
		return left > least+time.Second
	})
}

// command runs leasehold, and returns its output.
func command(t *testing.T, arguments ...string) string {
	t.Helper()
	output, err := exec.Command(binary, arguments...).CombinedOutput()
	if err != nil {
		t.Fatalf("leasehold %v: %v: %s", arguments, err, output)
	}
	return string(output)
}

// freeAddress returns a free port of 127.0.0.1, which is the only loopback address of macOS. The port is below the
// ranges of "leasehold dev" and of outgoing connections, so that neither takes it before the node listens.
func freeAddress() string {
	for {
		address := fmt.Sprintf("127.0.0.1:%d", 8_000+os.Getpid()%100*20+int(portsTried.Add(1)))
		socket, err := net.Dial("tcp", address)
		if err != nil {
			return address
		}
		socket.Close()
	}
}

// startCluster starts another cluster of one node, and returns its address. The node advertises an unreachable address,
// as behind a load balancer. The options are for "leasehold cluster init".
func startCluster(t *testing.T, settings string, options ...string) string {
	t.Helper()
	address, dir := freeAddress(), t.TempDir()
	config := write(t, dir, "node.toml", fmt.Sprintf(`cluster_name = "other"
		name = "node"
		data_dir = "%s/data"
		client_listen = %q
		advertise_client_address = "127.0.0.1:1"
		peer_listen = %q
		%s`, dir, address, freeAddress(), settings))
	// The node exits when its stdin closes, even if the test panics.
	node := exec.Command("sh", "-c", `"$0" server --config "$1" & read -r _; kill -9 $!; wait`, binary, config)
	node.Env = []string{"PATH=" + os.Getenv("PATH")}
	input, err := node.StdinPipe()
	must(t, errors.Join(err, node.Start()))
	t.Cleanup(func() { must(t, errors.Join(input.Close(), node.Wait())) })
	init := []string{"cluster", "init", "--skip-wait", "--timeout", testTimeout.String(), "--single", startRelay(t, address).address}
	// Without LEASEHOLD_STORE, because that store belongs to the main cluster.
	initialise := exec.Command(binary, append(init, options...)...)
	initialise.Env = node.Env
	if output, err := initialise.CombinedOutput(); err != nil {
		t.Fatalf("cluster init: %v: %s", err, output)
	}
	return address
}

func write(t *testing.T, dir, name, content string) string {
	t.Helper()
	path := filepath.Join(dir, name)
	must(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

// A relay passes TCP connections to a node, as a load balancer does.
type relay struct {
	address      string
	dropped      atomic.Int64           // bytes
	open         atomic.Int64           // sockets; a connection has two
	dropResponse atomic.Pointer[string] // the next response with this text closes its connection instead

	mu      sync.Mutex
	target  string
	sockets []net.Conn
	silent  int // the number of sockets whose bytes are dropped
}

func startRelay(t *testing.T, target string) *relay {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	r := &relay{address: listener.Addr().String(), target: target}
	t.Cleanup(func() {
		listener.Close()
		r.switchTo("")
	})
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			r.mu.Lock()
			if node, err := net.Dial("tcp", r.target); err == nil {
				go r.pass(client, node, len(r.sockets))
				go r.pass(node, client, len(r.sockets))
				r.sockets = append(r.sockets, client, node)
			} else {
				client.Close()
			}
			r.mu.Unlock()
		}
	}()
	return r
}

func (r *relay) pass(from, to net.Conn, number int) {
	r.open.Add(1)
	defer r.open.Add(-1)
	defer from.Close()
	for buffer := make([]byte, 4096); ; {
		count, err := from.Read(buffer)
		if text := r.dropResponse.Load(); text != nil && strings.Contains(string(buffer[:count]), *text) {
			r.dropResponse.Store(nil)
			to.Close()
			return
		}
		r.mu.Lock()
		isSilent := number < r.silent
		r.mu.Unlock()
		if isSilent {
			r.dropped.Add(int64(count))
		} else if _, failure := to.Write(buffer[:count]); err != nil || failure != nil {
			to.Close()
		}
		if err != nil {
			return
		}
	}
}

// silence drops all further bytes of the open connections. New connections work.
func (r *relay) silence() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.silent = len(r.sockets)
}

// switchTo closes all connections, and forwards new connections to the target. Without a target, it also closes new
// connections.
func (r *relay) switchTo(target string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.target = target
	for _, socket := range r.sockets {
		socket.Close()
	}
}

// A syncBuffer collects a log.
type syncBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *syncBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(line)
}

func (b *syncBuffer) contains(words string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Contains(b.text.String(), words)
}
