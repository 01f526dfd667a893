//go:build go1.25

package leasehold_test

// The model-based test's handling of Batch. Each item is a message of its own, but all have one response.

import (
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"time"
)

// splitBatch returns the bodies of a Batch request's items, by method.
func splitBatch(request *http.Request) map[string][]json.RawMessage {
	var batch struct{ Cancels, Acquires []json.RawMessage }
	if err := json.NewDecoder(request.Body).Decode(&batch); err != nil {
		panic(err)
	}
	return map[string][]json.RawMessage{"Cancel": batch.Cancels, "Acquire": batch.Acquires}
}

// batchResults collects the results of a Batch from the responses of the unary calls.
type batchResults map[string][]object

func (b batchResults) add(method string, response *http.Response) {
	var body object
	if err := json.NewDecoder(response.Body).Decode(&body); err != nil {
		panic(err)
	}
	list, kind := "acquires", "acquired"
	if method == "Cancel" {
		list, kind = "cancels", "cancelled"
	}
	switch response.StatusCode {
	case http.StatusOK:
	case http.StatusAccepted:
		kind = "waiting"
	default:
		kind = "failed"
	}
	b[list] = append(b[list], object{kind: body})
}

func (b batchResults) response() *http.Response {
	return jsonResponse(http.StatusOK, object{"cancels": b["cancels"], "acquires": b["acquires"]})
}

// queued stands for the result "waiting".
func queued() *http.Response { return jsonResponse(http.StatusAccepted, object{}) }

// roundTripBatch runs on the client's goroutines.
func (m *model) roundTripBatch(request *http.Request) (*http.Response, error) {
	var items []*message
	for method, bodies := range splitBatch(request) {
		for _, body := range bodies {
			r := &message{ctx: request.Context(), method: method, node: request.URL.Host, response: make(chan *http.Response, 1)}
			if err := json.Unmarshal(body, &r.body); err != nil {
				panic(err)
			}
			items = append(items, r)
		}
	}
	m.inbox <- func() {
		for _, r := range items {
			r.batch = items
			m.send(r)
			m.reach(true, "a batch has a call of "+r.method)
		}
	}
	results := batchResults{}
	for _, r := range items {
		select {
		case response := <-r.response:
			if response == nil {
				return nil, io.ErrUnexpectedEOF
			}
			results.add(r.method, response)
		case <-r.ctx.Done():
			return nil, r.ctx.Err()
		}
	}
	return results.response(), nil
}

// takeInFlight removes a message from the network, together with the other items of its batch.
func (m *model) takeInFlight(first *message) (taken []*message) {
	m.inFlight = slices.DeleteFunc(m.inFlight, func(r *message) bool {
		isTaken := r == first || slices.Contains(first.batch, r)
		if isTaken {
			taken = append(taken, r)
		}
		return isTaken
	})
	return taken
}

// isIgnored reports whether the call of a batched item has ended. The request stays open for the other items.
func (m *model) isIgnored(r *message) bool {
	c := r.claims[0]
	switch {
	case r.batch == nil:
		return false
	case r.method == "Acquire":
		return c.token != 0 || c.holder.hasFailed || c.holder.wasRefused != "" || !c.firstCancel.IsZero() || c != c.holder.claim
	}
	// A Cancel is two calls: one for the request timeout, and one for the ttl.
	for _, limit := range []time.Duration{requestTimeout, requestTimeout + c.holder.options.TTL} {
		if end := c.firstCancel.Add(limit); r.sentTime.Before(end) && !time.Now().Before(end) {
			return true
		}
	}
	return c.isCancelled
}

// acquireTogether starts calls that can share a request.
func (m *model) acquireTogether(*holder) {
	m.acquire()
	m.acquire()
}

func (m *model) endTogether(*holder) {
	for _, h := range m.holders[max(len(m.holders)-3, 0):] {
		m.end(h)
	}
}

func (m *model) writeTogether(h *holder) {
	for range 3 {
		m.callStore(h, "Put")
	}
}
