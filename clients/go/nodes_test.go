//go:build go1.25

package leasehold_test

// These tests run a client against three scripted nodes, in the fake time of testing/synctest. They run alone, because
// the whole process has one clock.

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

var threeNodes = []string{"192.0.2.1:1", "192.0.2.2:1", "192.0.2.3:1"}

// A script responds to a request. node is an index of threeNodes.
type script func(node int, method string, request *http.Request) (*http.Response, error)

func (s script) RoundTrip(request *http.Request) (*http.Response, error) {
	return s(slices.Index(threeNodes, request.URL.Host), path.Base(request.URL.Path), request)
}

// unbatched is a script that passes the items of a Batch to s, in order, as unary calls.
func (s script) unbatched(node int, method string, request *http.Request) (*http.Response, error) {
	if method != "Batch" {
		return s(node, method, request)
	}
	items, results := splitBatch(request), batchResults{}
	for _, method := range []string{"Cancel", "Acquire"} {
		for _, body := range items[method] {
			request := request.Clone(request.Context())
			request.Body = io.NopCloser(bytes.NewReader(body))
			response, err := s(node, method, request)
			if err != nil {
				return nil, err
			}
			results.add(method, response)
		}
	}
	return results.response(), nil
}

func fakeClocks() clock.Sample {
	now := time.Duration(time.Now().UnixNano())
	return clock.Sample{Monotonic: now, Raw: now, Boot: now}
}

func inFakeTime(t *testing.T, test func(*testing.T)) {
	defer clock.Replace(func() (clock.Sample, error) { return fakeClocks(), nil })()
	// With parallel goroutines, synctest sometimes crashes the race detector (https://go.dev/issue/78156).
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	synctest.Test(t, test)
}

func connectTo(t *testing.T, config leasehold.Config, nodes script) *leasehold.Client {
	config.Endpoints, config.IgnoreEnv = threeNodes, true
	return connect(t, config.WithTransport(nodes))
}

// respond returns a response that fits Status, Acquire, Cancel, and the Renew of one lease.
func respond(isLeader bool) (*http.Response, error) {
	lease := object{"token": "1", "ttl": "30s", "validFor": "30s"}
	body := object{
		"clusterId": fakeClusterID, "role": 99, "lease": lease, "wasLive": true,
		"results": []object{{"claim": object{"lease": lease}}},
	}
	if isLeader {
		body["role"] = "NODE_ROLE_LEADER"
	}
	return jsonResponse(http.StatusOK, body), nil
}

func TestALiveWaiterIsDisconnectedOnlyBrieflyAfterABrokenPollEvenIfANodeHangs(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		var mu sync.Mutex
		var latest chan struct{} // breaks the latest poll that the cluster has applied
		var markedAt time.Time   // when the claim is marked as disconnected, unless another poll arrives
		ctx, cancel := context.WithCancel(t.Context())
		client := connectTo(t, leasehold.Config{}, func(node int, method string, r *http.Request) (*http.Response, error) {
			if method != "Acquire" {
				return respond(node == 0)
			}
			broken, deadline := make(chan struct{}), (<-chan time.Time)(nil)
			if node != 1 { // That node hangs.
				timeout, _ := strconv.Atoi(r.Header.Get("Connect-Timeout-Ms"))
				deadline = time.After(time.Duration(timeout) * time.Millisecond)
				mu.Lock()
				latest, markedAt = broken, time.Now().Add(time.Duration(timeout)*time.Millisecond+2*time.Second)
				mu.Unlock()
			}
			select {
			case <-deadline:
				return jsonResponse(http.StatusGatewayTimeout, object{"code": "deadline_exceeded"}), nil
			case <-broken:
			case <-r.Context().Done():
				if deadline != nil && ctx.Err() == nil {
					t.Error("the client has closed a healthy poll")
				}
			}
			return nil, io.ErrUnexpectedEOF
		})
		go client.Acquire(ctx, "a", leasehold.Options{Wait: leasehold.Forever})
		defer cancel()
		isMarkedAfter := func(duration time.Duration) bool {
			time.Sleep(duration)
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			return !time.Now().Before(markedAt)
		}
		time.Sleep(time.Second)
		for range 100 {
			for range 1 + rand.N(60) {
				if isMarkedAfter(500 * time.Millisecond) {
					t.Fatal("the waiter is marked as disconnected")
				}
			}
			mu.Lock()
			markedAt = time.Now()
			close(latest)
			mu.Unlock()
			if isMarkedAfter(2500 * time.Millisecond) { // That is enough to try the hung node first.
				t.Fatal("the waiter has not polled again")
			}
		}
	})
}

func TestABusyClientMovesToTheNewLeader(t *testing.T) {
	for oldLeader, limit := range map[string]time.Duration{
		"crashes": 5 * time.Second, "hangs": 15 * time.Second, "steps down": 62 * time.Second,
	} {
		inFakeTime(t, func(t *testing.T) {
			var leader, called atomic.Int64
			client := connectTo(t, leasehold.Config{}, func(node int, method string, r *http.Request) (*http.Response, error) {
				time.Sleep(50 * time.Millisecond)
				switch hasFailed := node == 0 && leader.Load() != 0; {
				case hasFailed && oldLeader == "crashes":
					return nil, io.ErrUnexpectedEOF
				case hasFailed && oldLeader == "hangs":
					<-r.Context().Done()
					return nil, r.Context().Err()
				case method == "Acquire":
					for leader.Load() < 0 { // A follower keeps the request during the election.
						time.Sleep(50 * time.Millisecond)
					}
					called.Store(int64(node))
				}
				return respond(int64(node) == leader.Load())
			})
			work := func(duration time.Duration) {
				for began := time.Now(); time.Since(began) < duration; {
					must(t, acquire(t, client, "a", leasehold.Options{}).Release(t.Context()))
				}
			}
			work(2 * time.Second)
			leader.Store(-1)
			time.AfterFunc(2*time.Second, func() { leader.Store(2) })
			if work(limit); called.Load() != 2 {
				t.Errorf("after the leader %s, the client stays on node %d", oldLeader, called.Load())
			}
		})
	}
}

func TestAnObserverSkipsUnknownEventsAndMissesNoHolderDuringARotation(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		dir := t.TempDir()
		config := leasehold.Config{TLS: &tls.Config{}, BearerFile: write(t, dir, "token", "old")}
		stream := func(messages ...object) (*http.Response, error) {
			var body []byte
			for _, message := range messages {
				content, _ := json.Marshal(message)
				body = append(append(body, 0, 0, 0, byte(len(content)>>8), byte(len(content))), content...)
			}
			return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(bytes.NewReader(body))}, nil
		}
		event := func(revision string, kind any, token string) object {
			return object{"revision": revision, "events": []object{{"kind": kind, "token": token, "newField": 1}}}
		}
		refusal, isRemoved := object{"error": object{"code": "unauthenticated", "reason": "NOT_AUTHENTICATED"}}, false
		client := connectTo(t, config, func(_ int, method string, r *http.Request) (*http.Response, error) {
			switch body, _ := io.ReadAll(r.Body); {
			case method == "Status":
				return respond(false)
			case isRemoved:
				return notAuthenticated(), nil
			case method == "Get":
				return jsonResponse(http.StatusOK, object{"revision": "1"}), nil
			case r.Header.Get("Authorization") == "Bearer old":
				write(t, dir, "token", "new")
				return stream(event("2", "EVENT_KIND_GRANTED", "5"), event("3", 99, "6"), event("4", "EVENT_KIND_NOVA", "6"),
					event("5", "EVENT_KIND_DISCONNECTED", "0"), refusal)
			case !bytes.Contains(body, []byte(`"afterRevision":"5"`)):
				t.Errorf("the watch resumes with %q", body)
			}
			isRemoved = true
			return stream(event("6", "EVENT_KIND_GRANTED", "7"), refusal)
		})
		var seen []any
		for holder, err := range client.Observe(t.Context(), "a") {
			if holder != nil {
				seen = append(seen, holder.Token)
			} else {
				seen = append(seen, reasonOf(err))
			}
		}
		if got := fmt.Sprint(seen); got != "[ 5 7 NOT_AUTHENTICATED]" {
			t.Errorf("got %s", got)
		}
	})
}

func TestAWriteWithAnUnknownReasonIsUnavailableUnlessItWasNotApplied(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		for _, metadata := range []object{notApplied, nil} {
			writes := 0
			store, err := leasehold.NewStore(leasehold.Config{Stores: threeNodes}.WithTransport(
				script(func(_ int, method string, _ *http.Request) (*http.Response, error) {
					if method == "Status" {
						return respond(false)
					}
					writes++
					return jsonResponse(http.StatusConflict, object{"code": "aborted", "reason": "NOVA", "metadata": metadata}), nil
				})))
			must(t, err)
			defer store.Close()
			data, err := store.FencedBy(leasehold.Grant{FencedAs: "a", Token: 1})
			must(t, err)
			_, err = data.Put(t.Context(), "key", nil)
			if fails(t, err, "NOVA"); writes != 1 || errors.Is(err, leasehold.ErrUnavailable) != (metadata == nil) {
				t.Errorf("with %v, %d writes have ended with %v", metadata, writes, err)
			}
		}
	})
}

func TestQueuedWritesShareADeadlineOnlyInAnOutage(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		var isSilent atomic.Bool
		nodes := script(func(_ int, method string, r *http.Request) (*http.Response, error) {
			if !strings.HasPrefix(method, "Write") {
				return respond(false)
			}
			if isSilent.Load() {
				<-r.Context().Done()
				return nil, r.Context().Err()
			}
			time.Sleep(150 * time.Millisecond)
			return jsonResponse(http.StatusOK, object{"results": []object{{"written": object{}}, {"written": object{}}}}), nil
		})
		config := leasehold.Config{Stores: threeNodes, Timeout: time.Second}
		client := connectTo(t, config, nodes)
		store, err := leasehold.NewStore(config.WithTransport(nodes))
		must(t, err)
		defer store.Close()
		lease := acquire(t, client, "a", leasehold.Options{})
		passedOn, err := store.FencedBy(lease.Grant())
		must(t, err)
		halfBatch := slices.Repeat([]leasehold.Mutation{leasehold.Delete("key")}, 500)
		for name, call := range map[string]func() error{
			"a numbered write":    func() error { return errorOf(store.Fenced(lease).Write(t.Context(), halfBatch...)) },
			"an unnumbered write": func() error { return errorOf(passedOn.Put(t.Context(), "key", nil)) },
		} {
			for _, isOutage := range []bool{false, true} {
				isSilent.Store(isOutage)
				began, results, outages := time.Now(), make(chan error, 20), 0
				for range cap(results) {
					go func() { results <- call() }()
				}
				for range cap(results) {
					outages += oneIf(errors.Is(<-results, leasehold.ErrUnavailable))
				}
				if took := time.Since(began); outages != cap(results)*oneIf(isOutage) || isOutage == (took > config.Timeout) {
					t.Errorf("%s: %d calls have failed after %v", name, outages, took)
				}
			}
		}
	})
}

func TestACancelThatWasGivenUpIsRepeatedBeforeAResourceReadsAsHeld(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		var isLeaderless, isHeld atomic.Bool // Without a leader, no lease expires.
		logged := new(syncBuffer)
		config := leasehold.Config{Timeout: time.Second, Logger: slog.New(slog.NewTextHandler(logged, nil))}
		client := connectTo(t, config, func(_ int, method string, _ *http.Request) (*http.Response, error) {
			switch {
			case isLeaderless.Load():
				return jsonResponse(http.StatusServiceUnavailable, object{"reason": "NO_LEADER", "metadata": notApplied}), nil
			case method == "Acquire" && isHeld.Swap(true):
				return jsonResponse(http.StatusConflict, object{"reason": "HELD", "metadata": notApplied}), nil
			case method == "Cancel":
				isHeld.Store(false)
			}
			return respond(false)
		})
		acquire(t, client, "a", leasehold.Options{})
		isLeaderless.Store(true)
		waitFor(t, "the end of the Cancel", func() bool { return logged.contains("could not release") })
		isLeaderless.Store(false)
		acquire(t, client, "a", leasehold.Options{})
	})
}

func TestAnUnusedGrantThatEndsBeforeItsCancelArrivesDoesNotReadAsHeld(t *testing.T) {
	for _, c := range []struct {
		ttl       time.Duration // The grant ends after 2 s: it expires, or an operator ends it.
		isRefused bool          // whether the grant is that of a delayed attempt, after a refusal
	}{{2 * time.Second, false}, {time.Hour, false}, {2 * time.Second, true}} {
		inFakeTime(t, func(t *testing.T) {
			var acquires atomic.Int64
			ctx, giveUp := context.WithCancel(t.Context())
			expiry := time.Now().Add(2 * time.Second)
			client := connectTo(t, leasehold.Config{}, script(func(_ int, method string, _ *http.Request) (*http.Response, error) {
				switch {
				case method == "Acquire" && acquires.Add(1) == 1:
					if !c.isRefused {
						giveUp()
					}
					return nil, io.ErrUnexpectedEOF
				case method == "Acquire" && time.Now().Before(expiry):
					return jsonResponse(http.StatusConflict, object{"reason": "HELD", "metadata": notApplied}), nil
				case method == "Cancel" && time.Now().Before(expiry):
					return jsonResponse(http.StatusServiceUnavailable, object{"reason": "NO_LEADER", "metadata": notApplied}), nil
				case method == "Cancel":
					return jsonResponse(http.StatusOK, object{}), nil
				}
				return respond(false)
			}).unbatched)
			time.AfterFunc(time.Second, giveUp)
			matches(t, errorOf(client.Acquire(ctx, "a", leasehold.Options{TTL: c.ttl})), context.Canceled)
			before := acquires.Load()
			if acquire(t, client, "a", leasehold.Options{}); acquires.Load() != before+2 {
				t.Errorf("got %d acquires, want a refusal and a grant", acquires.Load()-before)
			}
		})
	}
}

func TestTheLockDelayOfAnotherClientReadsAsHeldAfterALostResponse(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		var attempts atomic.Int64
		client := connectTo(t, leasehold.Config{}, func(_ int, method string, _ *http.Request) (*http.Response, error) {
			switch {
			case method == "Cancel":
				return jsonResponse(http.StatusOK, object{}), nil
			case method != "Acquire":
				return respond(false)
			case attempts.Add(1) == 1:
				return nil, io.ErrUnexpectedEOF
			}
			return jsonResponse(http.StatusConflict, object{"reason": "IN_LOCK_DELAY", "metadata": notApplied}), nil
		})
		fails(t, errorOf(client.Acquire(t.Context(), "a", leasehold.Options{HoldAtLeast: time.Hour})), "IN_LOCK_DELAY")
	})
}

// keepPoll acts as a node that has queued the claim, until the poll's deadline.
func keepPoll(r *http.Request) (*http.Response, error) {
	timeout, _ := strconv.Atoi(r.Header.Get("Connect-Timeout-Ms"))
	select {
	case <-time.After(time.Duration(timeout) * time.Millisecond):
		return jsonResponse(http.StatusGatewayTimeout, object{"code": "deadline_exceeded"}), nil
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
}

func TestAQueuedWaiterOutlastsTheLimitOfWaitingCallsAfterALatePoll(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		var polls atomic.Int64
		began := time.Now()
		client := connectTo(t, leasehold.Config{Timeout: 10 * time.Second}, func(_ int, method string, r *http.Request) (*http.Response, error) {
			switch {
			case method != "Acquire" || time.Since(began) > time.Minute:
				return respond(false)
			case polls.Add(1) == 1:
				time.Sleep(1500 * time.Millisecond)
				return keepPoll(r)
			}
			return jsonResponse(http.StatusTooManyRequests,
				object{"reason": "QUEUE_FULL", "metadata": object{"applied": "no", "name": "waiting_calls_max"}}), nil
		})
		go func() {
			time.Sleep(time.Second)
			if _, err := client.Acquire(t.Context(), "new", leasehold.Options{Wait: leasehold.Forever}); reasonOf(err) != "QUEUE_FULL" {
				t.Errorf("the new waiter has ended with %v", err)
			}
		}()
		acquire(t, client, "queued", leasehold.Options{Wait: leasehold.Forever})
	})
}

func TestAWaiterStaysAtTheOnlyWorkingNodeWithOnePoll(t *testing.T) {
	for _, others := range []string{"close at once", "close late", "refuse the token"} {
		inFakeTime(t, func(t *testing.T) {
			var open, failed atomic.Int64
			var isBroken atomic.Bool
			client := connectTo(t, leasehold.Config{}, func(node int, method string, r *http.Request) (*http.Response, error) {
				switch {
				case node != 2 && isBroken.Load():
					if failed.Add(1); others == "refuse the token" {
						return notAuthenticated(), nil
					} else if others == "close late" {
						select {
						case <-time.After(2 * time.Second):
						case <-r.Context().Done():
						}
					}
					return nil, io.ErrUnexpectedEOF
				case method != "Acquire":
					return respond(node == 0)
				case node == 2:
					open.Add(1)
					defer open.Add(-1)
				}
				return keepPoll(r)
			})
			go client.Acquire(t.Context(), "a", leasehold.Options{Wait: leasehold.Forever})
			time.Sleep(30 * time.Second)
			isBroken.Store(true)
			time.Sleep(30 * time.Second)
			for range 120 {
				time.Sleep(time.Second)
				synctest.Wait()
				if count := open.Load(); count != 1 || failed.Load() == 0 {
					t.Fatalf("the other nodes %s, and the working node has %d polls", others, count)
				}
			}
			isBroken.Store(false)
		})
	}
}

func TestARefusedTokenEndsACallOnlyIfNoNodeAcceptsIt(t *testing.T) {
	for lastNode, want := range map[string]string{
		"accepts": "", "refuses": "NOT_AUTHENTICATED", "is down": "NOT_AUTHENTICATED", "hangs": "NOT_AUTHENTICATED",
	} {
		for _, call := range []string{"Acquire", "Observe", "Put"} {
			if call == "Put" && want != "" && lastNode != "refuses" {
				continue // The outcome of that write is unknown.
			}
			inFakeTime(t, func(t *testing.T) {
				var isRotated atomic.Bool
				nodes := script(func(node int, _ string, r *http.Request) (*http.Response, error) {
					switch {
					case !isRotated.Load():
					case node != 2 || lastNode == "refuses":
						return notAuthenticated(), nil
					case lastNode == "hangs":
						<-r.Context().Done()
						fallthrough
					case lastNode == "is down":
						return nil, io.ErrUnexpectedEOF
					}
					return respond(node == 0)
				})
				client := connectTo(t, leasehold.Config{}, nodes)
				store, err := leasehold.NewStore(leasehold.Config{Stores: threeNodes}.WithTransport(nodes))
				must(t, err)
				defer store.Close()
				data, err := store.FencedBy(leasehold.Grant{FencedAs: "a", Token: 1})
				must(t, errors.Join(err, errorOf(client.Get(t.Context(), "a")), errorOf(data.Get(t.Context(), "a"))))
				time.Sleep(time.Second)
				isRotated.Store(true)
				defer isRotated.Store(false)
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
				defer cancel()
				switch call {
				case "Acquire":
					_, err = client.Acquire(ctx, "a", leasehold.Options{Wait: leasehold.Forever})
				case "Observe":
					for _, err = range client.Observe(ctx, "a") {
						break
					}
				case "Put":
					_, err = data.Put(ctx, "key", nil)
				}
				if reasonOf(err) != want || want == "" && err != nil {
					t.Errorf("the last node %s, and %s returns %v", lastNode, call, err)
				}
			})
		}
	}
}

func TestAWaiterAndAnObserverOutlastAnOutageWhileOneNodeRefusesTheToken(t *testing.T) {
	for _, outage := range []error{io.ErrUnexpectedEOF, &tls.CertificateVerificationError{Err: io.EOF}} {
		inFakeTime(t, func(t *testing.T) {
			// Every other period of 20 s is an outage, which also breaks the open calls.
			const period = 20 * time.Second
			began, refusals := time.Now(), new(atomic.Int64)
			client := connectTo(t, leasehold.Config{}, func(node int, method string, r *http.Request) (*http.Response, error) {
				switch at := time.Since(began) % (2 * period); {
				case at >= period:
					return nil, outage
				case method == "Status":
					return respond(node == 0)
				case node == 0 && at < period/4:
					refusals.Add(1)
					return notAuthenticated(), nil
				case method != "Acquire" && method != "Watch":
					return respond(node == 0)
				default:
					select {
					case <-time.After(period - at):
					case <-r.Context().Done():
					}
					return nil, io.ErrUnexpectedEOF
				}
			})
			ctx, cancel := context.WithTimeout(t.Context(), 40*period+period/2)
			defer cancel()
			var observer sync.WaitGroup
			observer.Go(func() {
				for _, err := range client.Observe(ctx, "a") {
					if err != nil && !errors.Is(err, leasehold.ErrUnavailable) && ctx.Err() == nil {
						t.Errorf("the observer has ended: %v", err)
					}
				}
			})
			_, err := client.Acquire(ctx, "a", leasehold.Options{Wait: leasehold.Forever})
			if !errors.Is(err, context.DeadlineExceeded) || refusals.Load() < 2 {
				t.Errorf("the waiter has ended after %d refusals: %v", refusals.Load(), err)
			}
			observer.Wait()
		})
	}
}

func TestAReleaseWhoseContextEndsNamesTheLastFault(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		began := time.Now()
		client := connectTo(t, leasehold.Config{}, func(node int, method string, _ *http.Request) (*http.Response, error) {
			if method == "Cancel" && time.Since(began) < 3*time.Second {
				return nil, io.ErrUnexpectedEOF
			}
			return respond(node == 0)
		})
		lease, err := client.Acquire(t.Context(), "a", leasehold.Options{})
		must(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		err = lease.Release(ctx)
		if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), threeNodes[0]) {
			t.Errorf("got %v", err)
		}
	})
}

func TestAStopNoticeOrLossOfOneLeaseAbandonsItsWholeSetAndALossIsReported(t *testing.T) {
	for event, want := range map[string]int64{"nothing": 0, "its release": 0, "a revocation": 2, "a forced release": 2} {
		inFakeTime(t, func(t *testing.T) {
			var abandoned atomic.Int64
			var firstID atomic.Value
			config := leasehold.Config{Logger: slog.New(slog.DiscardHandler)}
			client := connectTo(t, config, script(func(_ int, method string, r *http.Request) (*http.Response, error) {
				var request struct {
					RequestID   string
					RequestIDs  []string
					IsAbandoned bool
				}
				if json.NewDecoder(r.Body).Decode(&request); request.IsAbandoned {
					abandoned.Add(1)
				}
				if method == "Acquire" {
					firstID.CompareAndSwap(nil, request.RequestID)
				}
				if method != "Renew" {
					return respond(false)
				}
				var results []object
				for _, id := range request.RequestIDs {
					isFirst := id == firstID.Load()
					lease := object{"token": "1", "validFor": "30s", "isRevoked": isFirst && event == "a revocation"}
					if results = append(results, object{"claim": object{"lease": lease}}); isFirst && event == "a forced release" {
						results[len(results)-1] = object{"refused": object{"reason": "ENDED", "metadata": notApplied}}
					}
				}
				return jsonResponse(http.StatusOK, object{"results": results}), nil
			}).unbatched)
			set, err := client.AcquireAll(t.Context(), []string{"a", "b"}, leasehold.Options{})
			if must(t, err); event == "its release" {
				must(t, set.Get("a").Release(t.Context()))
			}
			time.Sleep(15 * time.Second)
			must(t, set.Get("b").Context().Err())
			if err := set.Release(t.Context()); abandoned.Load() != want || isLoss(err) != (event == "a forced release") {
				t.Errorf("after %s, %d leases are abandoned (%v)", event, abandoned.Load(), err)
			}
		})
	}
}

func TestAWaiterWarnsOnlyAboutAnOutageThatOutlastsTheTimeout(t *testing.T) {
	for fault, wantsWarning := range map[string]bool{"silence": true, "one hung node": false, "a proxy restart": false} {
		inFakeTime(t, func(t *testing.T) {
			const faultAt, restartTime = 25 * time.Second, 1500 * time.Millisecond
			began, logged := time.Now(), new(syncBuffer)
			config := leasehold.Config{Timeout: 10 * time.Second, Logger: slog.New(slog.NewTextHandler(logged, nil))}
			client := connectTo(t, config, func(node int, method string, r *http.Request) (*http.Response, error) {
				if since := time.Since(began) - faultAt; fault == "a proxy restart" && since >= 0 && since < restartTime {
					return nil, io.ErrUnexpectedEOF
				}
				limit := time.Duration(0)
				if method == "Acquire" {
					limit, _ = time.ParseDuration(r.Header.Get("Connect-Timeout-Ms") + "ms")
				}
				if left := faultAt - time.Since(began); fault == "a proxy restart" && left > 0 && left <= limit {
					time.Sleep(left)
					return nil, io.ErrUnexpectedEOF
				}
				select {
				case <-time.After(limit):
				case <-r.Context().Done():
				}
				isHung := fault == "silence" || fault == "one hung node" && node == 1
				switch {
				case isHung && time.Since(began) >= faultAt && method != "Cancel":
					<-r.Context().Done()
					return nil, r.Context().Err()
				case method == "Acquire":
					return jsonResponse(http.StatusGatewayTimeout, object{"code": "deadline_exceeded"}), nil
				}
				return respond(node == 0)
			})
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
			defer cancel()
			_, err := client.Acquire(ctx, "a", leasehold.Options{Wait: leasehold.Forever})
			if !errors.Is(err, context.DeadlineExceeded) || logged.contains("the cluster is unavailable") != wantsWarning {
				t.Errorf("%s: a warning is expected: %t; the waiter has ended with %v", fault, wantsWarning, err)
			}
		})
	}
}

func TestAClosedStoreKeepsWhatItKnowsAboutItsServers(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		var statuses atomic.Int64
		servers := script(func(_ int, method string, _ *http.Request) (*http.Response, error) {
			if method == "Write" {
				return jsonResponse(http.StatusOK, object{}), nil
			}
			return respond(false)
		})
		config := leasehold.Config{Stores: threeNodes}
		lease := acquire(t, connectTo(t, config, servers), "a", leasehold.Options{})
		store, err := leasehold.NewStore(config.WithTransport(countingStatuses{servers, &statuses}))
		must(t, err)
		must(t, errorOf(store.Fenced(lease).Put(t.Context(), "key", nil)))
		must(t, store.Close())
		before := statuses.Load()
		must(t, errorOf(store.Fenced(lease).Put(t.Context(), "key", nil)))
		if after := statuses.Load(); before == 0 || after != before {
			t.Errorf("the stores got %d Status calls before Close, and %d in all", before, after)
		}
	})
}

type countingStatuses struct {
	http.RoundTripper
	count *atomic.Int64
}

func (c countingStatuses) RoundTrip(r *http.Request) (*http.Response, error) {
	c.count.Add(int64(oneIf(strings.HasSuffix(r.URL.Path, "/Status"))))
	return c.RoundTripper.RoundTrip(r)
}
