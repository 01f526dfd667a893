package leasehold

import (
	"math/rand/v2"
	"testing"
)

func TestShardCountsPerWorkerMatchRoundRobin(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 1_000 {
		count := 1 + random.IntN(20)
		members := make([]member, 1+random.IntN(8))
		own := random.IntN(len(members))
		workers := roster{own: uint64(own), members: map[uint64]member{}}
		for token := range members {
			// Some workers have another count, have a limit, or fail.
			members[token] = member{count + random.IntN(8)/7, random.IntN(2) * random.IntN(8), random.IntN(4) == 0}
			workers.members[uint64(token)] = parseMember(members[token].note() + " unknown=1")
		}
		dealt, left := make([]int, len(members)), members[own].count
		for range left {
			for token, m := range members {
				isCounted := m.count == members[own].count && (!m.isFailing || members[own].isFailing)
				if left > 0 && isCounted && (m.atMost == 0 || dealt[token] < m.atMost) {
					dealt[token]++
					left--
				}
			}
		}
		if got := workers.share(); got != dealt[own] {
			t.Fatalf("%+v: worker %d gets %d, want %d", members, own, got, dealt[own])
		}
	}
}
