//go:build go1.25

package leasehold_test

// These tests count and inspect the requests of concurrent calls and of AcquireAll, in fake time.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

const rivalID = "rival"

// fakeLocks is a cluster with exclusive leases that never expire.
type fakeLocks struct {
	t      *testing.T
	ttlMax time.Duration
	// before is called for each Acquire, Cancel and Batch request. If it returns a response or an error, nothing is applied.
	before script
	// after can replace the result of an applied Acquire.
	after func(resource string) *http.Response

	mu       sync.Mutex
	holders  map[string]string // request ids by resource
	ended    map[string]bool
	requests []string // the methods, and the size of each Batch
}

func newFakeLocks(t *testing.T, heldByRival ...string) *fakeLocks {
	locks := &fakeLocks{t: t, holders: map[string]string{}, ended: map[string]bool{}}
	for _, resource := range heldByRival {
		locks.holders[resource] = rivalID
	}
	return locks
}

func (f *fakeLocks) serve(node int, method string, r *http.Request) (*http.Response, error) {
	if method != "Acquire" && method != "Cancel" && method != "Batch" {
		return respond(node == 0)
	}
	body, _ := io.ReadAll(r.Body)
	if r.Body = io.NopCloser(bytes.NewReader(body)); len(body) > 1<<20 {
		f.t.Errorf("a request has %d bytes", len(body))
	}
	f.mu.Lock()
	if f.requests = append(f.requests, method); method == "Batch" {
		f.requests[len(f.requests)-1] = fmt.Sprint(bytes.Count(body, []byte(`"requestId"`)))
	}
	f.mu.Unlock()
	if f.before != nil {
		if response, err := f.before(node, method, r); response != nil || err != nil {
			return response, err
		}
	}
	return script(f.apply).unbatched(node, method, r)
}

func (f *fakeLocks) apply(_ int, method string, r *http.Request) (*http.Response, error) {
	var request struct{ Resource, RequestID, PredecessorID, TTL, Wait string }
	must(f.t, json.NewDecoder(r.Body).Decode(&request))
	refuse := func(reason, key, value string) (*http.Response, error) {
		return jsonResponse(http.StatusConflict, object{"reason": reason, "metadata": object{"applied": "no", key: value}}), nil
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	own := f.resourceOf(request.RequestID)
	switch ttl, _ := time.ParseDuration(request.TTL); {
	case method == "Cancel":
		delete(f.holders, own)
		f.ended[request.RequestID] = true
		return jsonResponse(http.StatusOK, object{"wasLive": own != ""}), nil
	case f.ended[request.RequestID]:
		return refuse("ENDED", "why", "cancelled")
	case own != "":
	case ttl > cmp.Or(f.ttlMax, ttl):
		return refuse("TTL_TOO_LONG", "ttl_max_ms", fmt.Sprint(f.ttlMax.Milliseconds()))
	case request.PredecessorID != "" && f.resourceOf(request.PredecessorID) == "":
		return refuse("PREDECESSOR_NOT_HELD", "", "")
	case f.holders[request.Resource] == rivalID && request.Wait != "": // The rival leaves at once.
		for resource, id := range f.holders {
			if resource > request.Resource && id != rivalID {
				f.t.Errorf("the client waits for %s while it holds %s", request.Resource, resource)
			}
		}
	case f.holders[request.Resource] != "":
		return refuse("HELD", "resource", request.Resource)
	}
	if f.holders[request.Resource] = request.RequestID; f.after != nil {
		if response := f.after(request.Resource); response != nil {
			return response, nil
		}
	}
	lease := object{"token": "1", "ttl": request.TTL, "validFor": request.TTL}
	return jsonResponse(http.StatusOK, object{"clusterId": fakeClusterID, "lease": lease}), nil
}

func (f *fakeLocks) resourceOf(id string) string {
	for resource, holder := range f.holders {
		if holder == id {
			return resource
		}
	}
	return ""
}

// expect checks the requests since the last call, and the number of held resources.
func (f *fakeLocks) expect(requests string, held int) {
	f.t.Helper()
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	if got := strings.Join(f.requests, " "); requests != "" && got != requests || len(f.holders) != held {
		f.t.Errorf("the requests were %q, and %d resources are held; want %q and %d", got, len(f.holders), requests, held)
	}
	f.requests = nil
}

func numbered(count int) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprintf("%04d", i))
	}
	return names
}

// concurrently calls the function for each name in its own goroutine.
func concurrently(names []string, call func(name string)) {
	var running sync.WaitGroup
	for _, name := range names {
		running.Go(func() { call(name) })
	}
	running.Wait()
}

func TestASetOfFreeResourcesTakesOneRequestForEachThousandAndSoDoesItsRelease(t *testing.T) {
	for count, requests := range map[int][2]string{
		1: {"Acquire", "Cancel"}, 2: {"2", "2"}, 1_000: {"1000", "1000"}, 2_001: {"1000 1000 Acquire", ""},
	} {
		inFakeTime(t, func(t *testing.T) {
			locks := newFakeLocks(t)
			set, err := connectTo(t, leasehold.Config{}, locks.serve).AcquireAll(t.Context(), numbered(count), leasehold.Options{})
			must(t, err)
			locks.expect(requests[0], count)
			must(t, set.Release(t.Context()))
			locks.expect(requests[1], 0)
		})
	}
}

func TestARoundEndsAtAHeldResourceAndTheNextRoundsGrowAgain(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		locks := newFakeLocks(t, "0003", "0100")
		client := connectTo(t, leasehold.Config{}, locks.serve)
		_, err := client.AcquireAll(t.Context(), numbered(300), leasehold.Options{})
		if fails(t, err, "HELD"); err.(*leasehold.Error).Metadata["resource"] != "0003" {
			t.Errorf("got %#v", err)
		}
		locks.expect("300 3", 2)
		must(t, errorOf(client.AcquireAll(t.Context(), numbered(300), leasehold.Options{Wait: time.Hour})))
		locks.expect("300 Acquire 16 32 64 Acquire 96 103", 300)
	})
}

func TestAcquireAllReleasesTheLeasesAfterAFailedClaimBeforeItWaits(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		locks := newFakeLocks(t)
		revoked := object{"lease": object{"token": "1", "ttl": "30s", "validFor": "30s", "isRevoked": true}, "clusterId": fakeClusterID}
		locks.after = func(resource string) *http.Response {
			if resource != "0001" {
				return nil
			}
			locks.after = nil
			locks.before = func(int, string, *http.Request) (*http.Response, error) {
				locks.before, locks.holders["0001"] = nil, rivalID
				return nil, nil
			}
			return jsonResponse(http.StatusOK, revoked)
		}
		client := connectTo(t, leasehold.Config{}, locks.serve)
		must(t, errorOf(client.AcquireAll(t.Context(), numbered(4), leasehold.Options{Wait: time.Hour})))
		locks.expect("4 Cancel 2 Acquire 2", 4)
	})
}

func TestAllClaimsOfASetLearnTheLargestTTLFromOneRefusal(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		locks := newFakeLocks(t)
		locks.ttlMax = 10 * time.Second
		must(t, errorOf(connectTo(t, leasehold.Config{}, locks.serve).AcquireAll(t.Context(), numbered(40), leasehold.Options{})))
		locks.expect("40 16 24", 40)
	})
}

func TestASetGetsAllLeasesOrLeavesNoneAfterAnyFaultsAndStaysWithinTheLimitOfAMessage(t *testing.T) {
	for i := range 60 {
		inFakeTime(t, func(t *testing.T) {
			locks, names := newFakeLocks(t), numbered(40)
			options := leasehold.Options{TTL: time.Hour, Wait: time.Duration(i%2) * time.Hour, Note: strings.Repeat("n", i%5/4*50_000)}
			if i%3 == 0 {
				locks.holders[names[rand.N(len(names))]] = rivalID
			}
			locks.before = func(_ int, _ string, r *http.Request) (*http.Response, error) {
				switch time.Sleep(rand.N(300 * time.Millisecond)); rand.N(8) {
				case 0:
					return jsonResponse(http.StatusServiceUnavailable, object{"reason": "NO_LEADER", "metadata": notApplied}), nil
				case 1:
					return nil, io.ErrUnexpectedEOF
				}
				return nil, nil
			}
			locks.after = func(string) *http.Response {
				if rand.N(20) > 0 {
					return nil
				}
				return jsonResponse(http.StatusInternalServerError, object{"code": 2, "reason": "OUTCOME_UNKNOWN"})
			}
			_, err := connectTo(t, leasehold.Config{}, locks.serve).AcquireAll(t.Context(), names, options)
			if time.Sleep(time.Minute); i%6 == 0 {
				fails(t, err, "HELD")
				locks.expect("", 1)
			} else {
				must(t, err)
				locks.expect("", len(names))
			}
		})
	}
}

func TestConcurrentCallsShareRequestsAndNoCallWaitsForAnother(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		locks := newFakeLocks(t, "0007")
		client := connectTo(t, leasehold.Config{}, locks.serve)
		must(t, acquire(t, client, "alone", leasehold.Options{}).Release(t.Context()))
		locks.expect("Acquire Cancel", 1)

		blocked, unblock := context.WithCancel(t.Context())
		locks.before = func(int, string, *http.Request) (*http.Response, error) {
			<-blocked.Done()
			return nil, nil
		}
		var calls sync.WaitGroup
		calls.Go(func() {
			concurrently(numbered(64), func(name string) {
				if _, err := client.Acquire(t.Context(), name, leasehold.Options{}); errors.Is(err, leasehold.ErrHeld) != (name == "0007") {
					t.Errorf("%s: %v", name, err)
				}
			})
		})
		if synctest.Wait(); len(locks.requests) > 16 {
			t.Errorf("64 calls have made the requests %v", locks.requests)
		}
		locks.expect("", 1)
		calls.Go(func() { acquire(t, client, "later", leasehold.Options{}) })
		locks.expect("Acquire", 1)
		unblock()
		calls.Wait()
		locks.expect("", 65)
	})
}

func TestTheCallsOfABatchLeaveASilentNodeAndItsRequestIsClosed(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		locks := newFakeLocks(t)
		client := connectTo(t, leasehold.Config{}, locks.serve)
		acquire(t, client, "first", leasehold.Options{})
		silent := make(chan string, 100)
		locks.before = func(node int, method string, r *http.Request) (*http.Response, error) {
			if node == 0 {
				<-r.Context().Done()
				silent <- method
			}
			return nil, r.Context().Err()
		}
		concurrently(numbered(16), func(name string) { acquire(t, client, name, leasehold.Options{Wait: time.Hour}) })
		locks.expect("", 17)
		var closed []string
		for len(silent) > 0 {
			closed = append(closed, <-silent)
		}
		if !slices.Contains(closed, "Batch") {
			t.Errorf("the silent node has seen the end of %v", closed)
		}
	})
}

func TestWaitersThatABatchHasQueuedEndAsOthersDo(t *testing.T) {
	for want, wait := range map[string]time.Duration{"WAIT_OVER": 3 * time.Second, "QUEUE_FULL": leasehold.Forever} {
		inFakeTime(t, func(t *testing.T) {
			var mu sync.Mutex
			waitEnds := map[string]time.Time{} // by request id
			serve := func(isBatched bool) script {
				return func(node int, method string, r *http.Request) (*http.Response, error) {
					if method != "Acquire" {
						return respond(node == 0)
					}
					var request struct{ RequestID, Wait string }
					must(t, json.NewDecoder(r.Body).Decode(&request))
					left, _ := time.ParseDuration(request.Wait)
					mu.Lock()
					end, isRetry := waitEnds[request.RequestID]
					waitEnds[request.RequestID] = cmp.Or(end, time.Now().Add(left))
					mu.Unlock()
					refusal := object{"reason": want, "metadata": object{"applied": "no", "name": "waiting_calls_max"}}
					switch {
					case isBatched:
						return queued(), nil
					case want == "QUEUE_FULL":
					case isRetry && time.Now().After(end):
						refusal = object{"reason": "ENDED", "metadata": object{"applied": "no", "why": "wait over"}}
					case left > time.Millisecond:
						return keepPoll(r)
					}
					return jsonResponse(http.StatusConflict, refusal), nil
				}
			}
			var batches, polls int
			client := connectTo(t, leasehold.Config{}, func(node int, method string, r *http.Request) (*http.Response, error) {
				time.Sleep(10 * time.Millisecond)
				mu.Lock()
				batches, polls = batches+oneIf(method == "Batch"), polls+oneIf(method == "Acquire")
				mu.Unlock()
				return serve(method == "Batch").unbatched(node, method, r)
			})
			must(t, errorOf(client.Get(t.Context(), "a")))
			concurrently(numbered(16), func(name string) {
				if _, err := client.Acquire(t.Context(), name, leasehold.Options{Wait: wait}); reasonOf(err) != want {
					t.Errorf("got %v, want %s", err, want)
				}
			})
			mu.Lock()
			defer mu.Unlock()
			if want == "WAIT_OVER" && len(waitEnds) != 2*16 || batches == 0 || polls > 4*16 {
				t.Errorf("%s: %d claims have made %d batches and %d polls", want, len(waitEnds), batches, polls)
			}
		})
	}
}

func TestTheCallsOfABatchSeeNoErrorIfTheirBearerTokenIsRotatedDuringTheRequest(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		dir, locks, isRotated := t.TempDir(), newFakeLocks(t), false
		locks.before = func(node int, method string, r *http.Request) (*http.Response, error) {
			if r.Header.Get("Authorization") != "Bearer old" {
				return nil, nil
			} else if isRotated {
				return notAuthenticated(), nil
			}
			// The node has accepted the request's headers, so only its items fail.
			isRotated = true
			write(t, dir, "token", "new")
			refuse := func(int, string, *http.Request) (*http.Response, error) { return notAuthenticated(), nil }
			return script(refuse).unbatched(node, method, r)
		}
		config := leasehold.Config{
			Endpoints: threeNodes[:1], IgnoreEnv: true, TLS: &tls.Config{}, BearerFile: write(t, dir, "token", "old"),
		}
		client := connect(t, config.WithTransport(script(locks.serve)))
		must(t, errorOf(client.AcquireAll(t.Context(), numbered(2), leasehold.Options{})))
		if locks.expect("", 2); !isRotated {
			t.Error("no request had the old token")
		}
	})
}
