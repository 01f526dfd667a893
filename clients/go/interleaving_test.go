package leasehold_test

// These tests change the cluster or the store between two requests of one call.

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"iter"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// intercept starts a proxy, and returns its address. It calls hook before it forwards a request for the method.
func intercept(t *testing.T, target, method string, hook func(*http.Request)) string {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: target})
	transport := &http.Transport{Protocols: &protocols}
	proxy.Transport = transport
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if path.Base(r.URL.Path) == method {
			hook(r)
		}
		proxy.ServeHTTP(w, r)
	}))
	server.Config.Protocols = &protocols
	server.Start()
	t.Cleanup(func() { server.CloseClientConnections(); server.Close(); transport.CloseIdleConnections() })
	return server.Listener.Addr().String()
}

func TestAWorkerSeesADepartureBetweenTwoPagesOfItsListing(t *testing.T) {
	t.Parallel()
	ctx, leave := context.WithTimeout(t.Context(), testTimeout)
	defer leave()
	node, worker := startCluster(t, ""), leasehold.Options{Note: "shards=4"}
	direct := connect(t, leasehold.Config{Endpoints: []string{node}})
	departing, _ := acquire(t, direct, "g/workers/a", worker), acquire(t, direct, "g/workers/b", worker)
	proxy := intercept(t, node, "List", func(r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		onePerPage := regexp.MustCompile(`"pageSize":\d+`).ReplaceAll(body, []byte(`"pageSize":1`))
		r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(onePerPage)), int64(len(onePerPage))
		if joined, _ := direct.Get(ctx, "g/workers/c"); joined != nil && strings.Contains(string(body), "pageToken") {
			_ = departing.Release(ctx)
		}
	})
	client := connect(t, leasehold.Config{Endpoints: []string{proxy}})
	must(t, client.RunShards(ctx, "g", 4, "c", leasehold.ShardOptions{}, func(ctx context.Context, s *leasehold.Shard) error {
		if s.Number == 1 { // The worker gets a second shard only after the departure.
			leave()
		}
		<-ctx.Done()
		return nil
	}))
	matches(t, ctx.Err(), context.Canceled)
}

func TestAStaleTokenErrorAfterALostResponseReportsAnUnknownOutcome(t *testing.T) {
	client, resource := begin(t)
	ctx, lease := t.Context(), acquire(t, client, resource, leasehold.Options{})
	forceRelease(t, lease) // The holder does not notice, because its next renewal is far away.
	successor := openStore(t).Fenced(acquire(t, client, resource, leasehold.Options{}))
	overtake := sync.OnceValue(func() error { return errorOf(successor.List(ctx, "")) })
	var attempts atomic.Int64
	data := openStore(t, intercept(t, os.Getenv("LEASEHOLD_STORE"), "Write", func(*http.Request) {
		if overtake() == nil && attempts.Add(1) == 1 {
			panic(http.ErrAbortHandler)
		}
	})).Fenced(lease)
	fails(t, errorOf(data.Put(ctx, "a", nil)), "OUTCOME_UNKNOWN")
	matches(t, errorOf(data.Once(ctx, "today", func(context.Context) error { return errWork })), leasehold.ErrStaleToken)
}

func TestOnceDoesNotStartItsWorkIfTheLeaseIsLostDuringTheRead(t *testing.T) {
	client, resource := begin(t)
	ctx, lease := t.Context(), acquire(t, client, resource, leasehold.Options{})
	proxy := intercept(t, os.Getenv("LEASEHOLD_STORE"), "Get", func(*http.Request) { _ = lease.Abandon(ctx) })
	_, err := openStore(t, proxy).Fenced(lease).Once(ctx, "today", func(context.Context) error { return errWork })
	matches(t, err, leasehold.ErrLost)
}

// interceptJSON returns a client of the node whose requests for the method pass through hook, one at a time. The hook
// may change their fields.
func interceptJSON(t *testing.T, node, method string, hook func(fields map[string]any)) *leasehold.Client {
	var mu sync.Mutex
	return connect(t, leasehold.Config{Endpoints: []string{intercept(t, node, method, func(r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		var fields map[string]any
		if json.NewDecoder(r.Body).Decode(&fields) == nil {
			hook(fields)
			body, _ := json.Marshal(fields)
			r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
		}
	})}})
}

func TestAnObserverSeesEachChangeOfTheHolderBetweenItsReadAndItsWatch(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	node := startCluster(t, "")
	direct := connect(t, leasehold.Config{Endpoints: []string{node}})
	first := acquire(t, direct, "a", leasehold.Options{})
	must(t, first.SetNote(ctx, "read"))
	paused, resume := context.WithCancel(ctx)
	defer resume()
	proxy := intercept(t, node, "Watch", func(*http.Request) { <-paused.Done() })
	client := connect(t, leasehold.Config{Endpoints: []string{proxy}})
	next, stop := iter.Pull2(client.Observe(ctx, "a"))
	defer stop()
	expect := func(note string) { // An empty note stands for no holder.
		t.Helper()
		holder, err, _ := next()
		if must(t, err); (holder == nil) != (note == "") || holder != nil && holder.Note != note {
			t.Fatalf("got %+v, want the note %q", holder, note)
		}
	}
	expect("read")
	must(t, first.SetNote(ctx, "changed"))
	resume()
	expect("changed")

	// The observer is not affected by another observer that stops, by a resource with a longer name, or by a shared lease.
	for range client.Observe(ctx, "a") {
		break
	}
	acquire(t, direct, "ab", leasehold.Options{})
	must(t, first.Release(ctx))
	expect("")
	must(t, acquire(t, direct, "a", leasehold.Options{Shared: true}).Release(ctx))
	acquire(t, direct, "a", leasehold.Options{Note: "second"})
	expect("second")
}

func TestAcquireAllSubtractsTheTimeForOneResourceFromTheWaitForTheNext(t *testing.T) {
	t.Parallel()
	delay := sync.OnceValue(func() time.Duration {
		began := time.Now()
		_ = exec.Command(binary, "get", "a").Run() // takes much longer than building a request
		return time.Since(began)
	})
	client := interceptJSON(t, startCluster(t, ""), "Acquire", func(fields map[string]any) {
		wait, _ := time.ParseDuration(fields["wait"].(string))
		if left := time.Hour - delay(); fields["resource"] == "b" && wait > left {
			t.Errorf("the wait is %v, but at most %v is left", wait, left)
		}
	})
	must(t, errorOf(client.AcquireAll(t.Context(), []string{"a", "b"}, leasehold.Options{Wait: time.Hour})))
}

func TestAnUnlimitedWaitQueuesAgainAfterTheLongestWaitOfTheCluster(t *testing.T) {
	t.Parallel()
	node := startCluster(t, "")
	blocker := acquire(t, connect(t, leasehold.Config{Endpoints: []string{node}}), "a", leasehold.Options{})
	var first any
	client := interceptJSON(t, node, "Acquire", func(fields map[string]any) {
		if first == nil || first == fields["requestId"] {
			first, fields["wait"] = fields["requestId"], "0.001s"
		} else {
			_ = blocker.Release(t.Context())
		}
	})
	acquire(t, client, "a", leasehold.Options{Wait: leasehold.Forever})
}

func TestADelayedNoteDoesNotReplaceALaterNote(t *testing.T) {
	t.Parallel()
	var old map[string]any
	client := interceptJSON(t, startCluster(t, ""), "SetNote", func(fields map[string]any) {
		switch fields["note"] {
		case "old":
			old = fields
		case "replay":
			maps.Copy(fields, old)
		}
	})
	lease := acquire(t, client, "a", leasehold.Options{})
	for _, note := range []string{"old", "new", "replay"} {
		must(t, lease.SetNote(t.Context(), note))
	}
	holders, err := client.Get(t.Context(), "a")
	if must(t, err); holders[0].Note != "new" {
		t.Errorf("got %+v", holders)
	}
}
