//go:build go1.25

package leasehold_test

// The invariants of the model-based test for the log and for Stats.

import (
	"encoding/json"
	"errors"
	"strconv"
	"strings"

	leasehold "example.com/leasehold/clients/go"
)

const (
	noticeLine = "leasehold: stop notice"
	lossLine   = "leasehold: lease lost"
)

// Write receives one line of the client's log, on the client's goroutines.
func (m *model) Write(content []byte) (int, error) {
	text := strings.TrimSpace(string(content))
	m.inbox <- func() { m.onLogLine(text) }
	return len(content), nil
}

func (m *model) onLogLine(text string) {
	m.log("    the log has %s", text)
	m.require(nil, !strings.Contains(text, "secret-"), "the log has no bearer token")
	for id := range m.claims {
		m.require(nil, !strings.Contains(text, id), "the log has no request id")
	}
	var line struct {
		Level, Msg, Resource, Reason string
		Token                        uint64
	}
	must(m.t, json.Unmarshal([]byte(text), &line))
	level, isAboutLease := map[string]string{noticeLine: "WARN", lossLine: "ERROR"}[line.Msg]
	mentions := strings.Count(text, "stop notice") + strings.Count(text, "lease lost")
	m.require(nil, mentions == oneIf(isAboutLease), "no other line has the words for a notice or a loss")
	isAboutRelease := strings.Contains(line.Msg, "release")
	if !isAboutLease && !isAboutRelease {
		return
	}
	index, err := strconv.Atoi(line.Resource)
	must(m.t, err)
	h := m.holders[index]
	c := h.claim
	if isAboutRelease {
		// A holder with an earlier claim can also get a warning about that one.
		isOwn := h.lease != nil && h.claims == 1
		m.require(h, !isOwn || line.Token == c.token, "a warning about a release has the token")
		m.reach(isOwn, "the log warns of an unconfirmed release")
		return
	}
	h.logLines[line.Msg]++
	m.require(h, h.lease != nil && line.Token == c.token && line.Level == level, "the line has the token and its level")
	m.require(h, line.Msg == lossLine || h.logLines[lossLine] == 0, "the stop notice is logged before the loss")
	if line.Msg == noticeLine {
		h.noticeReason = line.Reason
	} else if h.do != nil && line.Reason == h.noticeReason {
		return // Do repeats the reason, which was checked at the notice.
	}
	if line.Msg == lossLine && !c.isRefused && !strings.Contains(line.Reason, "before the release") {
		m.require(h, strings.HasSuffix(h.lease.Check().Error(), line.Reason), "the error has the cause that the log has")
	}
	namesPause, namesNode := strings.Contains(line.Reason, "paused for"), strings.Contains(line.Reason, "192.0.2.")
	m.require(h, !namesPause || m.suspended > c.confirmation.suspended, "the log blames a pause only after a pause")
	if strings.HasPrefix(line.Reason, "no renewal") {
		m.require(h, namesPause || namesNode, "the log says why no renewal was confirmed")
		m.require(h, namesPause || m.longSuspended-c.longSuspended < c.ttl/10, "the log names a long pause")
		m.require(h, namesNode || !c.hasFault, "the log names the node of a failed renewal")
		m.reach(namesPause, "the log names a pause")
		m.reach(namesNode, "the log names a node")
	}
}

func oneIf(isTrue bool) int {
	if isTrue {
		return 1
	}
	return 0
}

// checkReports checks the number of log lines, and Stats. It waits until no deadline is pending, because Stats reads the
// clock.
func (m *model) checkReports() {
	if m.now() < m.polledBy {
		return
	}
	want := m.stats
	for _, h := range m.holders {
		c := h.claim
		if h.lease == nil {
			want.Waiting += oneIf(!h.hasFailed)
			continue
		}
		m.require(h, h.logLines[noticeLine] == oneIf(errors.Is(c.cause, leasehold.ErrNotice)), "a stop notice is logged once")
		m.require(h, h.logLines[lossLine] == oneIf(c.countsAsLoss), "a loss is logged once")
		want.Grants, want.Losses = want.Grants+1, want.Losses+uint64(oneIf(c.countsAsLoss))
		if left := c.validUntil - m.now(); c.isValid() {
			if want.Held++; want.Held == 1 || left < want.MinRemaining {
				want.MinRemaining = left
			}
		}
	}
	if got := m.client.Stats(); got != want {
		m.log("Stats returns %+v, want %+v", got, want)
		m.require(nil, false, "Stats is correct")
	}
}
