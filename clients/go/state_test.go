package leasehold

// These tests check the client's decisions without a cluster.

import (
	"log/slog"
	"testing"
	"time"
)

func TestAFullBacklogDropsItsOldestResult(t *testing.T) {
	var o observer
	for token := range uint64(backlogMax + 1) {
		o.push(observation{holder: Holder{Token: token}})
	}
	for token := range uint64(backlogMax) {
		if got := o.next(t.Context()).holder.Token; got != token+1 {
			t.Fatalf("got token %d, want %d", got, token+1)
		}
	}
}

func TestOneAddressOfADualStackHostIsEnoughToFollowARestore(t *testing.T) {
	for unused, want := range map[string]string{"[::1]:1": "new", "127.0.0.2:1": "old"} {
		c := cluster{
			service: leaseService, logger: slog.New(slog.DiscardHandler), changed: make(chan struct{}),
			id: "old", isConfirmed: true, surveyedAt: time.Now().Add(time.Hour), // no survey
			names: []*name{{nodes: []*node{
				{address: "127.0.0.1:1", status: status{clusterID: "new"}}, {address: unused, status: status{failure: &Error{}}},
			}}},
		}
		c.update()
		if c.decide(true); c.id != want {
			t.Errorf("with %s, the client uses the cluster %q", unused, c.id)
		}
	}
}

func TestOnlyAgreeingEndpointsChooseTheCluster(t *testing.T) {
	a, b := status{clusterID: "a", members: 3}, status{clusterID: "b", members: 1}
	silent := status{isSilent: true, failure: &Error{}}
	for title, want := range map[string]struct {
		before, after     string
		endpoints         []status
		mayRead, mayClaim bool
	}{
		"no change":                 {"a", "a", []status{a, a}, true, true},
		"all have moved":            {"a", "b", []status{b, b}, true, true},
		"most have moved":           {"a", "a", []status{b, b, a}, true, false},
		"all that answer moved":     {"a", "a", []status{b, b, silent}, true, false},
		"one of three nodes":        {"", "a", []status{a, silent, silent}, true, true},
		"a cluster of one node":     {"", "", []status{b, silent, silent}, false, false},
		"two clusters at the start": {"", "", []status{a, b, silent}, false, false},
	} {
		foreign := &node{address: "learned", status: status{clusterID: "c"}}
		c := cluster{
			service: leaseService, logger: slog.New(slog.DiscardHandler), changed: make(chan struct{}),
			id: want.before, isConfirmed: want.before != "", surveyedAt: time.Now().Add(time.Hour), // no survey
			names: []*name{{}, {isLearned: true, nodes: []*node{foreign}}},
		}
		for _, status := range want.endpoints {
			c.names[0].nodes = append(c.names[0].nodes, &node{status: status})
		}
		c.update()
		_, read := c.decide(false)
		_, claim := c.decide(true)
		if c.id != want.after || (read == nil) != want.mayRead || (claim == nil) != want.mayClaim {
			t.Errorf("%s: the cluster is %q, a read gets %v, and a claim gets %v", title, c.id, read, claim)
		}
		if len(c.ring) != len(want.endpoints) || c.addLease("a") != (c.id == "a") {
			t.Errorf("%s: the client accepts a node or a grant of another cluster", title)
		}
	}
}
