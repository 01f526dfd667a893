//go:build go1.25

package leasehold_test

// These tests check, in fake time, where and when a client sends its calls.

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// hintingNodes have the ids "0" to "2", and name their leader.
type hintingNodes struct {
	leader, silent   atomic.Int64
	statuses, called atomic.Int64 // called is the node of the last Acquire
	silentCalls      atomic.Int64
}

func (h *hintingNodes) serve(node int, method string, r *http.Request) (*http.Response, error) {
	time.Sleep(time.Millisecond)
	h.statuses.Add(int64(oneIf(method == "Status")))
	if int64(node) == h.silent.Load() {
		h.silentCalls.Add(int64(oneIf(method != "Status")))
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	isLeader := int64(node) == h.leader.Load()
	if method == "Status" {
		role := map[bool]string{true: "NODE_ROLE_LEADER", false: "NODE_ROLE_FOLLOWER"}[isLeader]
		return jsonResponse(http.StatusOK, object{"clusterId": fakeClusterID, "nodeId": fmt.Sprint(node), "role": role}), nil
	} else if method == "Acquire" {
		h.called.Store(int64(node))
	}
	response, err := respond(isLeader)
	if !isLeader {
		response.Header = http.Header{"Leasehold-Leader-Id": {fmt.Sprint(h.leader.Load())}}
	}
	return response, err
}

func TestOneResponseOfAFollowerMovesTheClientToTheLeader(t *testing.T) {
	for _, source := range []string{"a release", "a renewal"} {
		inFakeTime(t, func(t *testing.T) {
			nodes := new(hintingNodes)
			nodes.silent.Store(-1)
			client := connectTo(t, leasehold.Config{}, nodes.serve)
			lease := acquire(t, client, "a", leasehold.Options{})
			if nodes.leader.Store(2); source == "a release" {
				must(t, lease.Release(t.Context()))
			} else {
				waitForRenewal(t, lease)
			}
			if acquire(t, client, "b", leasehold.Options{}); nodes.called.Load() != 2 || nodes.statuses.Load() != 3 {
				t.Errorf("after %s and %d Status calls, the client calls node %d", source, nodes.statuses.Load(), nodes.called.Load())
			}
		})
	}
}

func TestNoHintLeadsBackToASilentLeader(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		nodes := new(hintingNodes)
		nodes.silent.Store(-1)
		client := connectTo(t, leasehold.Config{}, nodes.serve)
		work := func(pairs int) {
			for range pairs {
				must(t, acquire(t, client, "a", leasehold.Options{}).Release(t.Context()))
				time.Sleep(100 * time.Millisecond)
			}
		}
		work(1)
		nodes.silent.Store(0)
		if work(300); nodes.silentCalls.Load() != 1 || nodes.statuses.Load() > 4*3 {
			t.Errorf("the leader got %d calls, and the nodes %d Status calls", nodes.silentCalls.Load(), nodes.statuses.Load())
		}
		nodes.silent.Store(-1)
		if work(700); nodes.called.Load() != 0 {
			t.Errorf("the client stays on node %d", nodes.called.Load())
		}
	})
}

func TestOnlyAClientWithOneAddressSendsItsFirstAcquireBesideTheSurvey(t *testing.T) {
	for _, endpoints := range [][]string{threeNodes[:1], threeNodes[:2]} {
		inFakeTime(t, func(t *testing.T) {
			var acquires atomic.Int64
			surveyed, answer := context.WithCancel(t.Context())
			nodes := script(func(_ int, method string, _ *http.Request) (*http.Response, error) {
				if acquires.Add(int64(oneIf(method == "Acquire"))); method == "Status" {
					<-surveyed.Done()
				}
				return respond(false)
			})
			client := connect(t, leasehold.Config{Endpoints: endpoints, IgnoreEnv: true}.WithTransport(nodes))
			returned := make(chan error, 1)
			go func() { returned <- errorOf(client.Acquire(t.Context(), "a", leasehold.Options{})) }()
			if synctest.Wait(); len(returned) > 0 || acquires.Load() != int64(oneIf(len(endpoints) == 1)) {
				t.Errorf("with %v, %d acquires were sent before the survey, and %d have returned", endpoints, acquires.Load(), len(returned))
			}
			answer()
			if must(t, <-returned); acquires.Load() != 1 {
				t.Errorf("%d acquires were sent", acquires.Load())
			}
		})
	}
}

func TestAnEarlyAcquireWithoutAResponseIsCancelledAndDelaysNoClose(t *testing.T) {
	for _, recovers := range []bool{true, false} {
		inFakeTime(t, func(t *testing.T) {
			var isSilent, isCancelled atomic.Bool
			isSilent.Store(true)
			config := leasehold.Config{
				Endpoints: threeNodes[:1], IgnoreEnv: true, Timeout: 5 * time.Second, Logger: slog.New(slog.DiscardHandler),
			}
			client := connect(t, config.WithTransport(script(func(_ int, method string, r *http.Request) (*http.Response, error) {
				if isSilent.Load() {
					<-r.Context().Done()
					return nil, r.Context().Err()
				}
				isCancelled.CompareAndSwap(false, method == "Cancel")
				return respond(false)
			})))
			matches(t, errorOf(client.Acquire(t.Context(), "a", leasehold.Options{})), leasehold.ErrUnavailable)
			if recovers {
				isSilent.Store(false)
				waitFor(t, "the Cancel", isCancelled.Load)
			}
			must(t, client.Close())
		})
	}
}

func TestAListFindsTheTokenOfAPageWhereverItIs(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		pages := []string{
			`{"resources": [{"resource": "a", "lease": {"note": "\"nextPageToken\": \"x\"}"}}], "nextPageToken": "1", "new": 1}`,
			`{"nextPageToken": "2", "resources": [{"resource": "b\"nextPageToken", "holderCount": "2"}]}`,
			`{"resources": [{"resource": "nextPageToken", "new": {"nextPageToken": "x"}}]}`,
		}
		client := connectTo(t, leasehold.Config{}, func(_ int, method string, r *http.Request) (*http.Response, error) {
			if method != "List" {
				return respond(false)
			}
			var request struct {
				PageToken int `json:",string"`
			}
			must(t, json.NewDecoder(r.Body).Decode(&request))
			return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(pages[request.PageToken]))}, nil
		})
		listed, err := client.List(t.Context(), "")
		if must(t, err); len(listed) != 3 || listed[0].Holder == nil || listed[1].HolderCount != 2 || listed[2].Resource != "nextPageToken" {
			t.Errorf("got %+v", listed)
		}
	})
}
