package leasehold_test

// These tests change the cluster or the store between two requests of one call.

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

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
		r.Body = io.NopCloser(strings.NewReader(strings.Replace(string(body), ":1000", ":   1", 1))) // the page size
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
	grant := lease.Grant()
	grant.Token++
	successor, err := openStore(t).FencedBy(grant)
	must(t, err)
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
