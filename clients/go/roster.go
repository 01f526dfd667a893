package leasehold

import (
	"crypto/sha256"
	"maps"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
)

const (
	// A worker flaps if its lease has expired twice within this many ttls.
	flapWindowTTLs = 10
	// Other workers ignore a flapping worker for this many ttls after it has joined.
	dampingTTLs = 4
	// The value of workerNote.atMost and workerNote.capacity without a limit.
	unlimited = -1
)

// A workerNote is the content of a worker's note, such as "shards=64 at_most=8 capacity=3". The libraries for all
// languages use this format.
type workerNote struct {
	count    int // 0 if the lease is not a worker's
	atMost   int
	capacity int // the number of shards that work there; only a worker that cannot run more sets it
}

func (n workerNote) String() string {
	note := "shards=" + strconv.Itoa(n.count)
	if n.atMost != unlimited {
		note += " at_most=" + strconv.Itoa(n.atMost)
	}
	if n.capacity != unlimited {
		note += " capacity=" + strconv.Itoa(n.capacity)
	}
	return note
}

// parseWorkerNote ignores unknown words, so that later versions can add some.
func parseWorkerNote(text string) workerNote {
	note := workerNote{atMost: unlimited, capacity: unlimited}
	for i, word := range strings.Split(text, " ") {
		key, value, _ := strings.Cut(word, "=")
		switch number, err := strconv.ParseUint(value, 10, 31); {
		case err == nil && key == "shards" && i == 0:
			note.count = int(number)
		case err == nil && key == "at_most":
			note.atMost = int(number)
		case err == nil && key == "capacity":
			note.capacity = int(number)
		}
	}
	return note
}

// limit returns the largest share that the other workers leave to this worker.
func (n workerNote) limit() int {
	limit := n.count
	for _, other := range []int{n.atMost, n.capacity} {
		if other != unlimited {
			limit = min(limit, other)
		}
	}
	return limit
}

// A rank is the SHA-256 of GROUP/workers/NAME. The smallest ranks get the remainder of the shards. Each group has
// another order, so that the shards of many small groups spread.
type rank string

func rankOf(resource string) rank {
	hash := sha256.Sum256([]byte(resource))
	return rank(hash[:])
}

// A roster is one worker's view of its group. Workers need not agree on the shares. Each one applies the capacities
// and the damping only to the others. That can only raise its own share, so all shards remain covered.
//
// The roster damps flapping workers, because a worker in a crash loop would otherwise get its shards back at each
// expiry, and they would stay idle forever.
type roster struct {
	members     map[rank]workerLease
	dampedUntil map[rank]time.Time
	expiries    []expiry
}

type workerLease struct {
	token uint64
	workerNote
}

type expiry struct {
	rank rank
	at   time.Time
}

// apply records the join, the new note, the departure or the expiry of a worker.
func (r *roster) apply(event shardEvent, ttl time.Duration, now time.Time) {
	r.expiries = slices.DeleteFunc(r.expiries, func(e expiry) bool { return now.Sub(e.at) >= flapWindowTTLs*ttl })
	maps.DeleteFunc(r.dampedUntil, func(_ rank, until time.Time) bool { return !until.After(now) })
	if r.members[event.rank] = (workerLease{event.token, event.note}); event.note.count == 0 {
		delete(r.members, event.rank)
	}
	isOther := func(e expiry) bool { return e.rank != event.rank }
	if event.kind == workerExpired {
		r.expiries = append(r.expiries, expiry{event.rank, now})
	} else if event.kind == workerJoined && len(slices.DeleteFunc(slices.Clone(r.expiries), isOther)) >= 2 {
		r.dampedUntil[event.rank] = now.Add(dampingTTLs * ttl)
	}
}

// poll applies a new listing, as a worker without a watch must. It does not show how a lease has ended, so each end
// counts as an expiry.
func (r *roster) poll(members map[rank]workerLease, ttl time.Duration, now time.Time) {
	for other, old := range r.members {
		if members[other].token != old.token {
			r.apply(shardEvent{kind: workerExpired, rank: other}, ttl, now)
		}
	}
	for other, lease := range members {
		if r.members[other].token != lease.token {
			r.apply(shardEvent{kind: workerJoined, rank: other, token: lease.token, note: lease.workerNote}, ttl, now)
		}
	}
	r.members = members
}

// mayLackOwners reports whether some of the count shards may have no owner, because of the workers' limits.
func (r *roster) mayLackOwners(count int) bool {
	room, isLimited := 0, false
	for _, note := range r.members {
		if note.count == count {
			room, isLimited = room+note.limit(), isLimited || note.capacity != unlimited
		}
	}
	return isLimited || room < count
}

// share returns a worker's number of shards. The shards are dealt round-robin in the order of the ranks, and a worker
// at its limit is skipped.
//
// The worker ignores its own capacity. Otherwise one bad shard could stop all, because each new claim gets the lowest
// free slot.
func (r *roster) share(own rank, now time.Time) int {
	note, limits := r.members[own], map[rank]int{}
	for other, theirs := range r.members {
		if theirs.count == note.count && !r.dampedUntil[other].After(now) {
			limits[other] = theirs.limit()
		}
	}
	note.capacity = unlimited
	limits[own] = note.limit()
	dealt := func(rounds int) (shards int) {
		for _, limit := range limits {
			shards += min(limit, rounds)
		}
		return shards
	}
	fullRounds := sort.Search(note.count, func(rounds int) bool { return dealt(rounds+1) > note.count })
	left := note.count - dealt(fullRounds)
	for other, limit := range limits {
		if other < own && limit > fullRounds {
			left--
		}
	}
	share := fullRounds
	if left > 0 {
		share++
	}
	return min(share, limits[own])
}
