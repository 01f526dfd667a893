package leasehold

import (
	"encoding/json"
	"os"
	"testing"
	"time"
)

func TestTheSharesMatchTheExamplesForAllLanguages(t *testing.T) {
	var examples []struct {
		Group   string
		Workers map[string]string
		Shares  map[string]int
	}
	content, err := os.ReadFile("../../tests/conformance/shares.json")
	if err != nil || json.Unmarshal(content, &examples) != nil || len(examples) < 50 {
		t.Fatalf("got %d examples and the error %v", len(examples), err)
	}
	for _, example := range examples {
		workers, prefix := roster{members: map[rank]workerLease{}}, example.Group+"/workers/"
		for name, note := range example.Workers {
			workers.apply(shardEvent{kind: workerJoined, rank: rankOf(prefix + name), note: parseWorkerNote(note)}, 0, time.Now())
		}
		for name, want := range example.Shares {
			if got := workers.share(rankOf(prefix+name), time.Now()); got != want {
				t.Errorf("%v: worker %s gets %d", example, name, got)
			}
		}
	}
}

func TestAWorkerThatPollsIgnoresAWorkerWhoseTokenHasChangedTwice(t *testing.T) {
	workers, note := roster{members: map[rank]workerLease{}, dampedUntil: map[rank]time.Time{}}, parseWorkerNote("shards=2")
	for i, token := range []uint64{2, 3, 3, 4} {
		workers.poll(map[rank]workerLease{"a": {1, note}, "b": {token, note}}, time.Hour, time.Now())
		if got, want := workers.share("a", time.Now()), 1+i/3; got != want {
			t.Errorf("token %d: got the share %d, want %d", token, got, want)
		}
	}
}
