package leasehold_test

// The conformance suite tests how shards move. These tests cover the parts that only Go has.

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

// runFirstShard runs a worker until the work of its only shard has ended. The work can call leave to stop the worker
// earlier.
func runFirstShard(
	t *testing.T, client *leasehold.Client, group string, work func(ctx context.Context, leave func()) error,
) error {
	ctx, leave := context.WithTimeout(t.Context(), testTimeout)
	defer leave()
	options := leasehold.ShardOptions{TTL: time.Hour, LockDelay: time.Hour}
	err := client.RunShards(ctx, group, 1, "a", options, func(ctx context.Context, _ *leasehold.Shard) error {
		defer leave()
		return work(ctx, leave)
	})
	if ctx.Err() != context.Canceled {
		t.Fatalf("the work has not ended in time; RunShards has returned %v", err)
	}
	return err
}

func TestShardLockDelayIsSkippedOnlyIfTheCallbackReturnsNil(t *testing.T) {
	client, prefix := begin(t)
	for name, c := range map[string]struct {
		result func(context.Context) error
		reason string // the error reason of the next Acquire
	}{
		"nil":     {func(context.Context) error { return nil }, ""},
		"Cause":   {context.Cause, "IN_LOCK_DELAY"},
		"failure": {func(context.Context) error { return errWork }, "IN_LOCK_DELAY"},
		// Goexit unwinds the stack as a panic does, but the process continues.
		"panic": {func(context.Context) error { runtime.Goexit(); return nil }, "IN_LOCK_DELAY"},
	} {
		must(t, runFirstShard(t, client, prefix+name, func(ctx context.Context, leave func()) error {
			leave()
			<-ctx.Done()
			return c.result(ctx)
		}))
		if _, err := client.Acquire(t.Context(), prefix+name, leasehold.Options{Slots: 1}); reasonOf(err) != c.reason {
			t.Errorf("%s: got %v, want %q", name, err, c.reason)
		}
	}
}

func TestShardContextIsCancelledAfterSuspend(t *testing.T) {
	client := connect(t, leasehold.Config{})
	must(t, runFirstShard(t, client, newResource(t), func(ctx context.Context, _ func()) error {
		if clock.Suspend(intoNotice); ctx.Err() == nil {
			t.Error("the context has missed the notice")
		}
		return nil
	}))
}

func TestAWorkerBacksOffIfTheStoreRefusesTheTokensOfAShard(t *testing.T) {
	t.Parallel()
	log := &syncBuffer{}
	client := connect(t, leasehold.Config{Logger: slog.New(slog.NewTextHandler(log, nil))})
	group := newResource(t)
	// The store refuses each token, because it gets it for another resource.
	store := openStore(t, intercept(t, os.Getenv("LEASEHOLD_STORE"), "Get", func(r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		body = bytes.Replace(body, []byte("#0"), []byte("#1"), 1)
		r.Body = io.NopCloser(bytes.NewReader(body))
	}))
	ctx, leave := context.WithTimeout(t.Context(), testTimeout)
	defer leave()
	var starts atomic.Int64
	must(t, client.RunShards(ctx, group, 1, "a", leasehold.ShardOptions{},
		func(ctx context.Context, shard *leasehold.Shard) error {
			if starts.Add(1) == 3 {
				leave()
			}
			return errorOf(store.Fenced(shard.Lease).Get(ctx, "a"))
		}))
	if !log.contains("refused the token") || !log.contains("backoff=2s") {
		t.Error("the worker has not doubled its backoff")
	}
}

func TestTheLogSaysWhyAWorkerHasLostItsOwnLeaseAndStoppedItsShard(t *testing.T) {
	t.Parallel()
	log := &syncBuffer{}
	client, group := connect(t, leasehold.Config{Logger: slog.New(slog.NewTextHandler(log, nil))}), newResource(t)
	force := sync.OnceFunc(func() {
		holders, _ := client.Get(t.Context(), group+"/workers/a")
		_ = exec.Command(binary, "force-release", group+"/workers/a", "--token", fmt.Sprint(holders[0].Token), "--reason", "a test").Run()
	})
	must(t, runFirstShard(t, client, group, func(ctx context.Context, _ func()) error {
		force()
		<-ctx.Done()
		return nil
	}))
	for _, line := range []string{
		`ERROR msg="leasehold: lease lost" resource=` + group + "/workers/a", `reason="the cluster has ended it (forced)`,
		`WARN msg="leasehold: stop notice" resource=` + group + "#0", `reason="the lease of its worker ends: the cluster has`,
	} {
		waitFor(t, line, func() bool { return log.contains(line) })
	}
}

func TestClosingTheClientEndsItsWorker(t *testing.T) {
	client, group := begin(t)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	work := func(context.Context, *leasehold.Shard) error { return client.Close() }
	matches(t, client.RunShards(ctx, group, 1, "a", leasehold.ShardOptions{}, work), leasehold.ErrClosed)
}

func TestInvalidWorkerArgumentsFailBeforeAnyRequest(t *testing.T) {
	client, _ := begin(t)
	must(t, client.Close()) // Each request now fails with CLOSED.
	type options = leasehold.ShardOptions
	for field, err := range map[string]error{
		"group":       client.RunShards(t.Context(), "orders#1", 1, "a", options{}, nil),
		"shards":      client.RunShards(t.Context(), "orders", 0, "a", options{}, nil),
		"worker":      client.RunShards(t.Context(), "orders", 1, "", options{}, nil),
		"AtMost":      client.RunShards(t.Context(), "orders", 1, "a", options{AtMost: -1}, nil),
		"StopTimeout": client.RunShards(t.Context(), "orders", 1, "a", options{StopTimeout: 30}, nil),
		"TTL":         client.RunShards(t.Context(), "orders", 1, "a", options{TTL: 30}, nil),
		"Note":        client.RunShards(t.Context(), "orders", 1, "a", options{Note: strings.Repeat("x", 1_025)}, nil),
	} {
		fails(t, err, "BAD_FIELD", field)
	}
}

func TestGetAndObserveFindTheHolderOfOneSlot(t *testing.T) {
	client, group := begin(t)
	options := leasehold.Options{Slots: 2}
	other, lease := acquire(t, client, group, options), acquire(t, client, group, options)
	holders, err := client.Get(t.Context(), group+"#1")
	if must(t, err); len(holders) != 1 || holders[0].Token != lease.Token() || holders[0].Slot != 1 {
		t.Fatalf("got %v, want %v", holders, lease)
	}
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	want := holders[0]
	for holder, err := range client.Observe(ctx, group+"#1") {
		if must(t, err); holder == nil || *holder != want {
			t.Fatalf("got %v, want %v", holder, want)
		} else if want.Note != "" {
			return
		}
		want.Note = "another address"
		must(t, other.Release(ctx))
		must(t, lease.SetNote(ctx, want.Note))
	}
}
