//go:build go1.25

package leasehold_test

// The fake cluster, store and network of the model-based test. Each holder has its own resource.

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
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
	// These affect only Acquire and Renew.
	refuses     network = "refuses requests, and says that they were not applied"
	refusesLate network = "refuses requests that were applied"
	lacksToken  network = "has a node that refuses the bearer token"
)

// A claim is the state of one request id.
type claim struct {
	holder *holder
	record record
	oracle
}

// A record is the cluster's state of a claim.
type record struct {
	token                uint64 // 0 before the grant
	grantedAt, expiresAt time.Duration
	skipsDelay           bool
	endReason            string
	wasForced            bool
	isRevoked            bool
}

// A message is a request, and later its response.
type message struct {
	ctx          context.Context
	method, node string
	body         struct {
		Resource, RequestID, TTL, LockDelay, HoldAtLeast, Token string
		Note, MaxCommitDelay                                    string
		RequestIDs                                              []string
		WorkStopped, IsAbandoned                                bool
		Writes                                                  []struct{ Resource, Token string }
	}
	response chan *http.Response // nil resets the connection
	batch    []*message          // all items of its Batch; nil for a unary call
	isQueued bool                // whether its result is "waiting"

	network                  network
	sentAt, dueAt            time.Duration
	sentTime                 time.Time
	suspended, longSuspended time.Duration // those of the model at sentAt
	variant                  int           // chooses among the errors that the network can send
	claims                   []*claim
	results                  []result // parallel to claims; nil until the cluster has applied the request
}

// A result is the response for one claim.
type result struct {
	token     uint64
	validFor  time.Duration
	proof     []byte
	endReason string // empty if the claim was live
	isRevoked bool
	refusal   string // the reason, if the store has refused the request
}

type object = map[string]any

func (r *message) String() string {
	var holders []*holder
	for _, c := range r.claims {
		holders = append(holders, c.holder)
	}
	return fmt.Sprintf("%s of %v for %v", r.method, r.sentAt, holders)
}

func (r *message) isForStore() bool {
	return r.method == "Get" || r.method == "List" || r.method == "Write" || r.method == "WriteBatch"
}

func (r *message) isRefused() bool { return r.network == refuses || r.network == refusesLate }

// refusal returns the reason of the network's refusal. NOVA stands for a reason of a newer server.
func (r *message) refusal() string {
	if r.network == refuses && r.variant == 0 {
		return "NOT_AUTHENTICATED"
	}
	return "NOVA"
}

func (r result) String() string {
	return cmp.Or(r.endReason, r.refusal, fmt.Sprintf("token %d for %v, revoked: %v", r.token, r.validFor, r.isRevoked))
}

// RoundTrip runs on the client's goroutines.
func (m *model) RoundTrip(request *http.Request) (*http.Response, error) {
	r := &message{
		ctx: request.Context(), method: path.Base(request.URL.Path), node: request.URL.Host,
		response: make(chan *http.Response, 1),
	}
	if request.Header.Get("Authorization") != fmt.Sprint("Bearer secret-", m.bearer.Load()) {
		m.inbox <- func() { m.reach(true, "an old bearer token is refused for "+r.method) }
		return notAuthenticated(), nil
	}
	if r.method == "Status" {
		return jsonResponse(http.StatusOK, object{"clusterId": fakeClusterID}), nil
	}
	if r.method == "Get" && strings.Contains(request.URL.Path, "LeaseService") {
		return jsonResponse(http.StatusForbidden, object{"reason": "NOT_ALLOWED", "metadata": notApplied}), nil
	}
	if r.method == "Batch" {
		return m.roundTripBatch(request)
	}
	if err := json.NewDecoder(request.Body).Decode(&r.body); err != nil {
		panic(err)
	}
	for _, write := range r.body.Writes {
		r.body.Resource, r.body.Token = write.Resource, write.Token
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
	if r.body.Note == tryLockNote {
		m.answerTryLock(r)
		return
	} else if r.method == "Cancel" && m.claims[r.body.RequestID] == nil {
		r.answerNow(jsonResponse(http.StatusOK, object{})) // A try-lock has reached its deadline.
		return
	} else if r.method == "Renew" && m.claims[r.body.RequestIDs[0]] == nil {
		r.answerNow(jsonResponse(http.StatusOK, object{})) // The client asks why the claim of that try-lock has ended.
		return
	}
	r.network, r.sentAt, r.dueAt, r.sentTime = m.network, m.now(), m.now(), time.Now()
	r.suspended, r.longSuspended, r.variant = m.suspended, m.longSuspended, m.random.IntN(3)
	if r.isRefused() && r.method != "Acquire" && r.method != "Renew" {
		r.network = healthy
	}
	ids := r.body.RequestIDs
	if r.isForStore() {
		r.claims = []*claim{m.holderOf(r).claim}
	} else if r.method != "Renew" {
		ids = []string{r.body.RequestID}
	}
	for _, id := range ids {
		if m.claims[id] == nil {
			m.claims[id] = m.newClaim(m.holderOf(r))
		}
		r.claims = append(r.claims, m.claims[id])
	}
	if isAsking := slices.ContainsFunc(r.claims, func(c *claim) bool { return c.mustAsk }); r.network == lacksToken {
		if r.network = healthy; r.node == threeNodes[0] && !isAsking && (r.method == "Acquire" || r.method == "Renew") {
			r.network, r.variant = refuses, 0
		}
	} else if r.network == refuses && isAsking {
		r.variant = 1 // The oracle could not tell whether NOT_AUTHENTICATED ends this call.
	} else if r.network == refuses {
		r.variant = int(m.now().Milliseconds() % 3) // An immediate retry gets the same refusal.
	}
	if c := r.claims[0]; c.interrupted != nil { // For the client, this is still the same attempt.
		r.sentAt, r.suspended, c.interrupted = c.interrupted.sentAt, c.interrupted.suspended, nil
	}
	m.log("    -> %v", r)
	for _, c := range r.claims {
		m.onRequest(c, r)
	}
	switch r.network {
	case healthy:
		if r.variant == 0 {
			r.dueAt += r.maxCommitDelay()
		}
	case slow:
		r.dueAt += 700 * time.Millisecond
	case holdsRequests, holdsResponses:
		r.dueAt = leasehold.Forever
	}
	if freeAt := r.claims[0].holder.freeAt; r.method == "Acquire" && r.network == healthy && m.now() < freeAt {
		if r.isQueued = r.batch != nil; !r.isQueued {
			r.network, r.dueAt = holdsRequests, freeAt // The claim waits in the queue.
		}
	}
	if !r.isQueued && r.network != holdsRequests && r.network != leaderless && r.network != refuses {
		m.apply(r)
	}
	m.inFlight = append(m.inFlight, r)
}

func (r *message) maxCommitDelay() time.Duration {
	delay, _ := time.ParseDuration(r.body.MaxCommitDelay)
	return delay
}

func (m *model) holderOf(r *message) *holder {
	index, err := strconv.Atoi(r.body.Resource)
	must(m.t, err)
	return m.holders[index]
}

// apply executes a request in the cluster or the store.
func (m *model) apply(r *message) {
	if r.isForStore() {
		r.results = []result{{refusal: pick(m, "", "", "STALE_TOKEN", "BELOW_FLOOR", "STALE_SEQUENCE", "SEQUENCE_REUSED")}}
		return
	}
	for _, c := range r.claims {
		record := &c.record
		switch {
		case record.endReason != "":
		case record.token == 0 && r.method == "Cancel":
			record.endReason = "cancelled"
		case record.token == 0:
			record.token, record.grantedAt, record.expiresAt = uint64(len(m.claims)), m.now(), m.now()+c.ttl
		case record.expiresAt <= m.now():
			record.endReason = "expired"
		case r.method == "Renew" && !record.isRevoked:
			record.expiresAt = m.now() + c.ttl
		}
		var proof []byte // Some responses have none.
		if m.now().Milliseconds()%3 > 0 {
			proof = []byte(m.now().String())
		}
		r.results = append(r.results, result{
			record.token, record.expiresAt - m.now(), proof, record.endReason, record.isRevoked, "",
		})
		if r.method == "Cancel" && record.endReason == "" {
			record.endReason, record.expiresAt, record.skipsDelay = "cancelled", m.now(), r.body.WorkStopped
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
	for _, r := range m.takeInFlight(m.inFlight[at]) {
		m.deliver(r)
	}
	return true
}

func (m *model) deliver(r *message) {
	if r.network == holdsRequests {
		m.apply(r)
	}
	if r.ctx.Err() != nil {
		return
	}
	if r.isQueued {
		m.reach(true, "a batch queues a claim")
		r.response <- queued()
		return
	}
	defer func() { r.response <- r.encodeResponse() }()
	if m.isIgnored(r) {
		m.reach(true, "a batch outlasts one of its calls")
		// The model only estimates when a Cancel has timed out. If it has not, the client asks why the claim has ended.
		if c := r.claims[0]; r.method == "Cancel" && len(r.results) > 0 && r.results[0].endReason != "" {
			c.mustAsk = true
		}
		return
	}
	m.log("    <- %v: %v (the network %s)", r, r.results, r.network)
	for i, c := range r.claims {
		if r.network == leaderless || r.network == resets {
			m.onFault(c, r)
		} else if r.isRefused() {
			m.onRefusal(c, r)
		} else {
			m.onResponse(c, r, r.results[i])
		}
	}
}

func (r *message) encodeResponse() *http.Response {
	switch {
	case r.network == resets && r.variant == 0:
		return jsonResponse(http.StatusInternalServerError, object{"code": "data_loss", "reason": "NOVA"})
	case r.network == resets:
		return nil
	case r.network == leaderless:
		return jsonResponse(http.StatusServiceUnavailable, []object{
			{"code": "unavailable", "reason": "NO_LEADER", "metadata": notApplied},
			{"code": "unavailable", "reason": "NOVA", "metadata": notApplied},
			{"code": "resource_exhausted", "reason": "NOVA", "metadata": notApplied, "retryAfter": "0.010s"},
		}[r.variant])
	case r.isRefused():
		return r.encodeRefusal()
	case r.isForStore():
		return r.encodeStoreResponse()
	case r.method == "Cancel":
		if result := r.results[0]; result.endReason == "" {
			return jsonResponse(http.StatusOK, object{"wasLive": true, "releasedToken": fmt.Sprint(result.token)})
		}
		return jsonResponse(http.StatusOK, object{})
	}
	var results []object
	for i, result := range r.results {
		status, field, body := http.StatusOK, "claim", object{"clusterId": fakeClusterID, "lease": object{
			"token": fmt.Sprint(result.token), "proof": result.proof, "isRevoked": result.isRevoked,
			"ttl": r.claims[i].ttl.String(), "validFor": result.validFor.String(), "kind": 99, "newField": object{},
		}}
		if result.endReason != "" {
			status, field = http.StatusBadRequest, "refused"
			body = object{"reason": "ENDED", "metadata": object{"why": result.endReason, "applied": "no"}}
		}
		if r.method != "Renew" {
			return jsonResponse(status, body)
		}
		results = append(results, object{field: body})
	}
	return jsonResponse(http.StatusOK, object{"results": results})
}

// encodeStoreResponse gives all writes of a batch the same result.
func (r *message) encodeStoreResponse() *http.Response {
	status, field, body := http.StatusOK, "written", object{}
	if refusal := r.results[0].refusal; refusal != "" {
		status, field = http.StatusBadRequest, "failed"
		body = object{"reason": refusal, "message": "the store refuses", "metadata": notApplied}
	}
	if r.method == "WriteBatch" {
		return jsonResponse(http.StatusOK, object{"results": slices.Repeat([]object{{field: body}}, len(r.body.Writes))})
	}
	return jsonResponse(status, body)
}

var notApplied = object{"applied": "no"}

func notAuthenticated() *http.Response {
	return jsonResponse(http.StatusUnauthorized,
		object{"code": "unauthenticated", "reason": "NOT_AUTHENTICATED", "metadata": notApplied})
}

func (r *message) encodeRefusal() *http.Response {
	body := object{"code": "failed_precondition", "reason": r.refusal()}
	if r.network == refuses {
		body["metadata"] = notApplied
	}
	switch {
	case r.refusal() != "NOVA":
		return notAuthenticated()
	case r.method == "Renew" && r.variant == 1:
		body["code"] = 9
		return jsonResponse(http.StatusOK, object{"results": slices.Repeat([]object{{"refused": body}}, len(r.claims))})
	case r.method == "Renew" && r.variant == 2 && r.claims[0].isInUse:
		return jsonResponse(http.StatusOK, object{"results": slices.Repeat([]object{{"newResult": 1}}, len(r.claims))})
	}
	return jsonResponse(http.StatusBadRequest, body)
}

func jsonResponse(status int, body object) *http.Response {
	content, _ := json.Marshal(body)
	return &http.Response{StatusCode: status, Body: io.NopCloser(bytes.NewReader(content))}
}

func (m *model) changeNetwork() {
	m.setNetwork(pick(m, healthy, healthy, slow, slow, holdsRequests, holdsResponses, holdsResponses, resets, leaderless,
		pick(m, refuses, refusesLate, lacksToken)))
}

func (m *model) setNetwork(network network) {
	m.network = network
	m.log("the network %s", m.network)
}

// rotateBearer replaces the client's token, and removes the old one before the client's periodic reload. That ends the
// latest poll of each waiter.
func (m *model) rotateBearer() {
	m.log("the bearer token is rotated")
	must(m.t, os.WriteFile(m.bearerFile, fmt.Append(nil, "secret-", m.bearer.Add(1)), 0o600))
	for _, h := range m.holders {
		for at, r := range slices.Backward(m.inFlight) {
			if c := r.claims[0]; c == h.claim && r.method == "Acquire" && r.batch == nil && r.dueAt == h.freeAt && r.ctx.Err() == nil {
				m.inFlight, c.interrupted = slices.Delete(m.inFlight, at, at+1), r
				r.response <- notAuthenticated()
				m.settle()
				m.require(h, c.interrupted == nil, "a waiter retries at once with its new token")
				m.reach(true, "a rotation ends a poll")
				break
			}
		}
	}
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
		c.record.endReason, c.record.wasForced = pick(m, "forced", "forced", "a new reason"), true
	}
}

// revoke revokes a lease. A claim that still waits is revoked right after its grant.
func (m *model) revoke(h *holder) {
	if c := h.claim; c != nil && c.record.endReason == "" {
		m.log("an operator revokes the lease of %v", h)
		c.record.isRevoked = true
	}
}

// replaceClaim acts as if the cluster had ended and forgotten a claim, and then granted a late copy of its Acquire.
func (m *model) replaceClaim(h *holder) {
	if c := h.claim; c != nil && m.isLive(c) {
		m.log("the request id of %v is granted again", h)
		c.record.token, c.record.wasForced = c.record.token+1000, true
	}
}
