//go:build go1.25

package leasehold_test

// The fake cluster and network of the model-based test. Each holder has its own resource, so no claim waits.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"strconv"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

const (
	fakeClusterID = "fake"
	ttlMin        = 1200 * time.Millisecond
)

// A network says what happens to new requests. A held message is lost, unless deliverLate picks it.
type network string

const (
	healthy        network = "is healthy"
	slow           network = "is slow"
	holdsRequests  network = "holds requests"
	holdsResponses network = "holds responses"
	resets         network = "resets connections before the response"
	leaderless     network = "has no leader"
)

// A claim is the state of one request id.
type claim struct {
	holder *holder
	record record
	oracle
}

// A record is the cluster's state of a claim.
type record struct {
	token     uint64 // 0 before the grant
	expiresAt time.Duration
	endReason string
	wasForced bool
}

// A message is a request, and later its response.
type message struct {
	ctx          context.Context
	method, node string
	body         struct {
		Resource, RequestID, TTL, LockDelay, HoldAtLeast string
		RequestIDs                                       []string
		WorkStopped                                      bool
	}
	response chan *http.Response // nil resets the connection

	network       network
	sentAt, dueAt time.Duration
	claims        []*claim
	results       []result // parallel to claims; nil until the cluster has applied the request
}

// A result is the response for one claim.
type result struct {
	token     uint64
	validFor  time.Duration
	proof     []byte
	endReason string // empty if the claim was live
}

type object = map[string]any

func (r *message) String() string {
	var holders []*holder
	for _, c := range r.claims {
		holders = append(holders, c.holder)
	}
	return fmt.Sprintf("%s of %v for %v", r.method, r.sentAt, holders)
}

func (r result) String() string {
	if r.endReason != "" {
		return r.endReason
	}
	return fmt.Sprintf("token %d for %v", r.token, r.validFor)
}

// RoundTrip runs on the client's goroutines.
func (m *model) RoundTrip(request *http.Request) (*http.Response, error) {
	r := &message{
		ctx: request.Context(), method: path.Base(request.URL.Path), node: request.URL.Host,
		response: make(chan *http.Response, 1),
	}
	if r.method == "Status" {
		return jsonResponse(http.StatusOK, object{"clusterId": fakeClusterID}), nil
	}
	if err := json.NewDecoder(request.Body).Decode(&r.body); err != nil {
		panic(err)
	}
	m.inbox <- func() { m.send(r) }
	select {
	case response := <-r.response:
		if response == nil {
			return nil, io.ErrUnexpectedEOF
		}
		return response, nil
	case <-r.ctx.Done():
		return nil, r.ctx.Err()
	}
}

func (m *model) send(r *message) {
	r.network, r.sentAt, r.dueAt = m.network, m.now(), m.now()
	ids := r.body.RequestIDs
	if r.method != "Renew" {
		ids = []string{r.body.RequestID}
	}
	for _, id := range ids {
		if m.claims[id] == nil {
			index, err := strconv.Atoi(r.body.Resource)
			must(m.t, err)
			m.claims[id] = m.newClaim(m.holders[index])
		}
		r.claims = append(r.claims, m.claims[id])
	}
	m.log("    -> %v", r)
	for _, c := range r.claims {
		m.onRequest(c, r)
	}
	switch r.network {
	case slow:
		r.dueAt += 700 * time.Millisecond
	case holdsRequests, holdsResponses:
		r.dueAt = leasehold.Forever
	}
	if r.network != holdsRequests && r.network != leaderless {
		m.apply(r)
	}
	m.inFlight = append(m.inFlight, r)
}

// apply executes a request in the cluster.
func (m *model) apply(r *message) {
	for _, c := range r.claims {
		record := &c.record
		switch {
		case record.endReason != "":
		case record.token == 0 && r.method == "Cancel":
			record.endReason = "cancelled"
		case record.token == 0:
			record.token, record.expiresAt = uint64(len(m.claims)), m.now()+c.ttl
		case record.expiresAt <= m.now():
			record.endReason = "expired"
		case r.method == "Renew":
			record.expiresAt = m.now() + c.ttl
		}
		var proof []byte // Some responses have none.
		if m.now().Milliseconds()%3 > 0 {
			proof = []byte(m.now().String())
		}
		r.results = append(r.results, result{record.token, record.expiresAt - m.now(), proof, record.endReason})
		if r.method == "Cancel" && record.endReason == "" {
			record.endReason = "cancelled"
		}
	}
}

func (m *model) isLive(c *claim) bool {
	return c.record.endReason == "" && m.now() < c.record.expiresAt
}

// deliverNext completes one message that is due, and reports whether there was one.
func (m *model) deliverNext() bool {
	now := m.now()
	at := slices.IndexFunc(m.inFlight, func(r *message) bool { return r.dueAt <= now })
	if at < 0 {
		return false
	}
	r := m.inFlight[at]
	m.inFlight = slices.Delete(m.inFlight, at, at+1)
	if r.network == holdsRequests {
		m.apply(r)
	}
	if r.ctx.Err() != nil {
		return true
	}
	m.log("    <- %v: %v (the network %s)", r, r.results, r.network)
	for i, c := range r.claims {
		if r.network == leaderless || r.network == resets {
			m.onFault(c, r)
		} else {
			m.onResponse(c, r, r.results[i])
		}
	}
	r.response <- r.encodeResponse()
	return true
}

func (r *message) encodeResponse() *http.Response {
	switch {
	case r.network == resets:
		return nil
	case r.network == leaderless:
		return jsonResponse(http.StatusServiceUnavailable, object{"reason": "NO_LEADER"})
	case r.method == "Cancel":
		return jsonResponse(http.StatusOK, object{"wasLive": r.results[0].endReason == ""})
	}
	var results []object
	for i, result := range r.results {
		status, field, body := http.StatusOK, "claim", object{"clusterId": fakeClusterID, "lease": object{
			"token": fmt.Sprint(result.token), "proof": result.proof,
			"ttl": r.claims[i].ttl.String(), "validFor": result.validFor.String(),
		}}
		if result.endReason != "" {
			status, field = http.StatusBadRequest, "refused"
			body = object{"reason": "ENDED", "metadata": object{"why": result.endReason}}
		}
		if r.method != "Renew" {
			return jsonResponse(status, body)
		}
		results = append(results, object{field: body})
	}
	return jsonResponse(http.StatusOK, object{"results": results})
}

func jsonResponse(status int, body object) *http.Response {
	content, _ := json.Marshal(body)
	return &http.Response{StatusCode: status, Body: io.NopCloser(bytes.NewReader(content))}
}

func (m *model) changeNetwork() {
	m.network = pick(m, healthy, healthy, slow, slow, holdsRequests, holdsResponses, holdsResponses, resets, leaderless)
	m.log("the network %s", m.network)
}

// deliverLate delivers one of the newest messages in flight, regardless of their order.
func (m *model) deliverLate() {
	if len(m.inFlight) > 0 {
		r := pick(m, m.inFlight[max(len(m.inFlight)-4, 0):]...)
		m.log("the network delivers %v", r)
		r.dueAt = m.now()
	}
}

func (m *model) forceRelease(h *holder) {
	if c := h.claim; c != nil && m.isLive(c) {
		m.log("an operator forces the release of %v", h)
		c.record.endReason, c.record.wasForced = "forced", true
	}
}

// replaceClaim acts as if the cluster had ended and forgotten a claim, and then granted a late copy of its Acquire.
func (m *model) replaceClaim(h *holder) {
	if c := h.claim; c != nil && m.isLive(c) {
		m.log("the request id of %v is granted again", h)
		c.record.token, c.record.wasForced = c.record.token+1000, true
	}
}
