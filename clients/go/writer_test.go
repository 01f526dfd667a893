//go:build go1.25

package leasehold_test

// These tests send the concurrent writes of a lease to a fake store, in fake time.

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

type fakeWrite struct {
	Sequence  uint64 `json:",string"`
	Mutations []struct {
		Put             struct{ Key string }
		ExpectedVersion string
	}
}

// A fakeStore has the real store's rules for sequence numbers. It refuses each write with an expected version.
type fakeStore struct {
	t *testing.T
	// around stands for the network. It may call apply at any time, or never.
	around func(apply func() *http.Response) (*http.Response, error)
	// fails says whether a write of a batch fails with an outage, together with all later ones.
	fails func() bool

	mu      sync.Mutex
	mark    uint64
	last    object
	applied []string // the first key of each write
	sizes   []int    // the number of writes in each request
}

func (f *fakeStore) serve(_ int, method string, r *http.Request) (*http.Response, error) {
	if method != "Write" && method != "WriteBatch" {
		return respond(false)
	}
	var request struct {
		fakeWrite
		Writes []fakeWrite
	}
	must(f.t, json.NewDecoder(r.Body).Decode(&request))
	if method == "Write" {
		request.Writes = []fakeWrite{request.fakeWrite}
	}
	mutations := 0
	for _, write := range request.Writes {
		mutations += len(write.Mutations)
	}
	if len(request.Writes) > 256 || mutations > 1_000 || r.ContentLength > 4<<20 {
		f.t.Errorf("a request has %d writes, %d mutations and %d bytes", len(request.Writes), mutations, r.ContentLength)
	}
	f.mu.Lock()
	f.sizes = append(f.sizes, len(request.Writes))
	f.mu.Unlock()
	return f.around(func() *http.Response {
		results := f.apply(request.Writes)
		if method == "WriteBatch" {
			return jsonResponse(http.StatusOK, object{"results": results})
		} else if failure, isFailed := results[0]["failed"].(object); isFailed {
			return jsonResponse(http.StatusConflict, failure)
		}
		return jsonResponse(http.StatusOK, results[0]["written"].(object))
	})
}

func (f *fakeStore) apply(writes []fakeWrite) (results []object) {
	f.mu.Lock()
	defer f.mu.Unlock()
	refusal := func(reason string) object { return object{"failed": object{"reason": reason, "metadata": notApplied}} }
	hasFailed := false
	for _, write := range writes {
		result := f.last
		switch hasFailed = hasFailed || f.fails != nil && f.fails(); {
		case hasFailed:
			result = refusal("CLUSTER_UNAVAILABLE")
		case write.Sequence < f.mark:
			result = refusal("STALE_SEQUENCE")
		case write.Sequence == f.mark:
		case write.Mutations[0].ExpectedVersion != "":
			result = refusal("VERSION_MISMATCH")
			f.mark, f.last = write.Sequence, result
		default:
			f.applied = append(f.applied, write.Mutations[0].Put.Key)
			result = object{"written": object{"revision": strconv.Itoa(len(f.applied))}}
			f.mark, f.last = write.Sequence, result
		}
		results = append(results, result)
	}
	return results
}

func (f *fakeStore) open() *leasehold.FencedStore {
	config := leasehold.Config{Stores: threeNodes, Timeout: 3 * time.Second}
	lease := acquire(f.t, connectTo(f.t, config, newFakeLocks(f.t).serve), "a", leasehold.Options{})
	store, err := leasehold.NewStore(config.WithTransport(script(f.serve)))
	must(f.t, err)
	f.t.Cleanup(func() { must(f.t, store.Close()) })
	return store.Fenced(lease)
}

// writeInOrder starts each write when the one before it is queued or sent, and waits for all.
func writeInOrder(keys []string, write func(key string)) {
	var running sync.WaitGroup
	for _, key := range keys {
		running.Go(func() { write(key) })
		synctest.Wait()
	}
	running.Wait()
}

func TestTheWaitingWritesOfALeaseShareARequestWithinItsLimits(t *testing.T) {
	for _, test := range []struct {
		writes, mutations, bytes int
		sizes                    []int
	}{
		{16, 1, 100, []int{1, 15}}, {300, 1, 0, []int{1, 256, 43}}, {6, 400, 0, []int{1, 2, 2, 1}},
		{5, 1, 300_000, []int{1, 2, 2}}, {3, 2, 1 << 20, []int{1, 1, 1}},
	} {
		inFakeTime(t, func(t *testing.T) {
			store := &fakeStore{t: t, around: func(apply func() *http.Response) (*http.Response, error) {
				time.Sleep(time.Millisecond)
				return apply(), nil
			}}
			data, keys := store.open(), numbered(test.writes)
			writeInOrder(keys, func(key string) {
				mutations := slices.Repeat([]leasehold.Mutation{leasehold.Put(key, make([]byte, test.bytes))}, test.mutations)
				if version, err := data.Write(t.Context(), mutations...); err != nil || keys[version-1] != key {
					t.Errorf("the write of %s returns %d, %v", key, version, err)
				}
			})
			if !slices.Equal(store.sizes, test.sizes) {
				t.Errorf("%+v: the requests had %v writes", test, store.sizes)
			}
		})
	}
}

func TestALateResponseSettlesTheWritesWhoseRetryWasRefused(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		store, retried := &fakeStore{t: t}, make(chan struct{})
		store.around = func(apply func() *http.Response) (*http.Response, error) {
			response := apply()
			store.mu.Lock()
			number := len(store.sizes)
			store.mu.Unlock()
			switch number {
			case 1:
				time.Sleep(time.Millisecond)
			case 2:
				<-retried
				time.Sleep(100 * time.Millisecond)
			default:
				close(retried)
			}
			return response, nil
		}
		data := store.open()
		writeInOrder(numbered(5), func(key string) {
			if _, err := data.Put(t.Context(), key, nil); err != nil {
				t.Error(err)
			}
		})
		if !slices.Equal(store.sizes, []int{1, 4, 4}) {
			t.Errorf("the requests had %v writes", store.sizes)
		}
	})
}

func TestAfterAnyFaultsEachWriteIsAppliedInOrderAtMostOnceAndItsResultIsTrue(t *testing.T) {
	seen := map[string]int{}
	for range 150 {
		inFakeTime(t, func(t *testing.T) {
			store := &fakeStore{t: t, fails: func() bool { return rand.N(20) == 0 }}
			store.around = func(apply func() *http.Response) (*http.Response, error) {
				delay := func() time.Duration {
					return rand.N([]time.Duration{time.Millisecond, 500 * time.Millisecond, 5 * time.Second}[rand.N(3)])
				}
				if time.Sleep(delay()); rand.N(8) == 0 {
					return nil, io.ErrUnexpectedEOF
				}
				response := apply()
				if time.Sleep(delay()); rand.N(8) == 0 {
					return nil, io.ErrUnexpectedEOF
				}
				return response, nil
			}
			data, keys := store.open(), numbered(30)
			versions, failures := make([]uint64, len(keys)), make([]error, len(keys))
			var running sync.WaitGroup
			for i, key := range keys {
				mutation := leasehold.Put(key, nil)
				if i%7 == 3 {
					mutation = mutation.Expecting(99)
				}
				running.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), rand.N(10*time.Second))
					defer cancel()
					versions[i], failures[i] = data.Write(ctx, mutation)
				})
				synctest.Wait()
				time.Sleep(rand.N(100 * time.Millisecond))
			}
			running.Wait()
			time.Sleep(time.Minute)
			store.mu.Lock()
			defer store.mu.Unlock()
			if !slices.IsSorted(store.applied) || len(slices.Compact(slices.Clone(store.applied))) != len(store.applied) {
				t.Errorf("the store has applied %v", store.applied)
			}
			for i, err := range failures {
				version, reason := uint64(slices.Index(store.applied, keys[i])+1), reasonOf(err)
				isUnknown := reason == "OUTCOME_UNKNOWN" && errors.Is(err, leasehold.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
				if seen[reason]++; !isUnknown && (versions[i] != version || (err == nil) != (version > 0)) {
					t.Errorf("write %d has the version %d, but returns %d, %v", i, version, versions[i], err)
				}
			}
		})
	}
	if seen["OUTCOME_UNKNOWN"] == 0 || seen["VERSION_MISMATCH"] == 0 || seen["STALE_SEQUENCE"] > 0 {
		t.Errorf("the reasons were %v", seen)
	}
}
