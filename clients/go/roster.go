package leasehold

import (
	"cmp"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
)

const (
	// A worker flaps if its lease has expired twice within this many ttls.
	flapWindowTTLs = 10
	// Other workers ignore the next lease of a flapping worker for this many ttls.
	dampingTTLs = 4
)

// A member is the content of a worker's note, such as "shards=64 at_most=8 failing". The libraries for all languages
// use this format.
type member struct {
	count     int  // 0 if the lease is not a worker's
	atMost    int  // 0 without a limit
	isFailing bool // all its work fails, or its quota is full
}

func (m member) note() string {
	note := "shards=" + strconv.Itoa(m.count)
	if m.atMost > 0 {
		note += " at_most=" + strconv.Itoa(min(m.atMost, m.count))
	}
	if m.isFailing {
		note += " failing"
	}
	return note
}

// parseMember ignores unknown words, so that later versions can add some.
func parseMember(note string) (m member) {
	for _, word := range strings.Fields(note) {
		key, value, _ := strings.Cut(word, "=")
		switch number, err := strconv.ParseUint(value, 10, 31); {
		case word == "failing":
			m.isFailing = true
		case err == nil && key == "shards":
			m.count = int(number)
		case err == nil && key == "at_most":
			m.atMost = int(number)
		}
	}
	return m
}

// A roster is one worker's view of its group. The worker may exclude failing or flapping workers when it computes its
// share. Workers need not agree on the exclusions: an exclusion only raises a share, so all shards remain covered.
//
// The roster damps flapping workers, because a worker in a crash loop would otherwise get its shards back at each
// expiry, and they would stay idle forever.
type roster struct {
	own      uint64 // the token of this worker's lease
	ttl      time.Duration
	members  map[uint64]member // by token
	damped   map[uint64]bool   // by token
	expiries []expiry
}

type expiry struct {
	resource string
	at       time.Time
}

// apply records an event. It reports whether the event is the join of a flapping worker.
func (r *roster) apply(event wireEvent, now time.Time) (isFlapping bool) {
	holder, isChange := event.holder()
	if !isChange {
		return false
	}
	if r.members[event.Token] = parseMember(holder.Note); holder.Token == 0 {
		delete(r.members, event.Token)
	}
	r.expiries = slices.DeleteFunc(r.expiries, func(e expiry) bool { return now.Sub(e.at) >= flapWindowTTLs*r.ttl })
	if event.Kind == "EVENT_KIND_EXPIRED" {
		r.expiries = append(r.expiries, expiry{event.Resource, now})
	}
	expiries := slices.DeleteFunc(slices.Clone(r.expiries), func(e expiry) bool { return e.resource != event.Resource })
	return event.Kind == "EVENT_KIND_GRANTED" && len(expiries) >= 2
}

// limit returns the maximum number of shards that a worker takes. Failing workers do not exclude each other, so that
// shares remain balanced when all workers fail.
func (r *roster) limit(token uint64) int {
	m, own := r.members[token], r.members[r.own]
	if m.count != own.count || r.damped[token] || m.isFailing && !own.isFailing {
		return 0
	}
	return cmp.Or(m.atMost, m.count)
}

// capacity returns how many shards the workers can hold, with at most perWorker for each.
func (r *roster) capacity(perWorker int) (shards int) {
	for token := range r.members {
		shards += min(r.limit(token), perWorker)
	}
	return shards
}

// share returns this worker's number of shards. The shards are dealt round-robin in the order of the tokens, and a
// worker at its limit is skipped.
func (r *roster) share() int {
	count := r.members[r.own].count
	fullRounds := sort.Search(count, func(rounds int) bool { return r.capacity(rounds+1) > count })
	left := count - r.capacity(fullRounds)
	for other := range r.members {
		if other < r.own && r.limit(other) > fullRounds {
			left--
		}
	}
	share := fullRounds
	if left > 0 {
		share++
	}
	return min(share, r.limit(r.own))
}
