package leasehold

import (
	"context"
	"crypto/rand"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// Concurrency limits for Cancel and Get. Thousands of leases can end, or observers start, at the same time. Without a
// limit, their calls would time out together, and the retries would keep the node overloaded.
const (
	cancelsMax = 2 * batchItemsMax
	getsMax    = 64
)

// A Client acquires leases from one cluster, and renews them in the background. It is safe for concurrent use, and one
// Client is enough for thousands of leases.
type Client struct {
	id      string // lets the SQL fence tell apart the holders of a shared token
	config  Config
	cluster *cluster
	batcher batcher

	open      context.Context // ends when Close begins
	beginStop context.CancelFunc
	close     func() error
	pending   counter       // each running Acquire, and each Cancel in flight
	kept      counter       // each lease whose Cancel has not begun
	wake      chan struct{} // wakes the renewer

	cancels semaphore
	gets    semaphore // limits the observers' Get calls
	feeds   feeds
	pauses  pauseDetector

	clockWarning sync.Once

	mu        sync.Mutex // may be locked while a Lease's mutex is held
	leases    map[*Lease]struct{}
	resources map[string]*resourceRecord
	remnants  remnants
	visitAt   clock.Moment // when the renewer next scans the leases
	stats     Stats        // without Held and MinRemaining
}

// New checks the configuration, and reads the files that it names. The client connects when it is first used. Call
// [Client.Close] when it is no longer needed.
//
// An error has the reason BAD_FIELD.
func New(config Config) (*Client, error) {
	config, err := config.withDefaults()
	if err != nil {
		return nil, err
	}
	cluster, err := newCluster(leaseService, config.Endpoints, config.ClusterID, config)
	if err != nil {
		return nil, err
	}
	c := &Client{
		id:     rand.Text(),
		config: config, cluster: cluster, wake: make(chan struct{}, 1), cancels: make(semaphore, cancelsMax), gets: make(semaphore, getsMax),
		feeds:  feeds{byResource: map[string]*feed{}},
		leases: map[*Lease]struct{}{}, resources: map[string]*resourceRecord{}, visitAt: clock.Now().Add(never),
	}
	c.batcher.cluster, c.batcher.calls = cluster, &c.pending
	c.open, c.beginStop = context.WithCancel(cluster.ctx)
	c.close = sync.OnceValue(c.shutDown)
	cluster.spawn(c.renewer)
	return c, nil
}

// A semaphore limits the concurrent calls of one method.
type semaphore chan struct{}

func (s semaphore) tryEnter() bool {
	select {
	case s <- struct{}{}:
		return true
	default:
		return false
	}
}

func (s semaphore) enter(ctx context.Context, method string, timeout time.Duration) error {
	select {
	case s <- struct{}{}:
		return nil
	case <-ctx.Done():
		return interrupted(ctx, nil)
	case <-time.After(timeout):
		return newError("QUEUE_FULL", "a %s has waited for %v behind %d pending requests",
			method, timeout.Round(time.Millisecond), cap(s))
	}
}

func (s semaphore) leave() { <-s }

// A cancellation is a Cancel call that runs in the background.
type cancellation struct {
	claim       ownClaim
	request     cancelRequest
	done        chan struct{} // closed after the response, or after the request timeout
	ended       chan struct{} // closed after the last attempt
	isConfirmed bool          // set before ended is closed
	err         error         // set before done is closed
	// hadEnded is true if the claim had definitely ended before this Cancel.
	hadEnded  bool
	lastFault atomic.Pointer[Error]
}

// A cancelResult says what a confirmed Cancel has found.
type cancelResult struct {
	hadEnded bool
	wasLive  bool
	// wasNotHeld is true if the claim was waiting, or was refused and never granted.
	wasNotHeld bool
}

// cancel ends a waiting or held claim. After the request timeout it keeps retrying until the claim must have expired,
// or the client has left its cluster. seat may be nil.
func (c *Client) cancel(claim ownClaim, request cancelRequest, seat *seat) *cancellation {
	pending := &cancellation{claim: claim, request: request, done: make(chan struct{}), ended: make(chan struct{})}
	if !claim.isUnheard {
		c.pending.add()
	}
	c.recordCancel(pending)
	c.cluster.spawn(func() {
		if !claim.isUnheard {
			defer c.pending.done()
		}
		result, err := c.tryCancel(pending, c.config.Timeout, seat)
		pending.hadEnded, pending.err = result.hadEnded, err
		if detailsOf(err).isFault() {
			close(pending.done)
			result, err = c.tryCancel(pending, claim.ttl, nil)
		} else {
			defer close(pending.done)
		}
		if err != nil && c.cluster.ctx.Err() == nil {
			claim.logger(c).Warn("leasehold: could not release or cancel a claim; it remains until it expires", "error", err)
		}
		pending.isConfirmed = err == nil
		c.recordCancelEnd(pending, result)
		close(pending.ended)
	})
	return pending
}

func (c *Client) tryCancel(pending *cancellation, limit time.Duration, seat *seat) (cancelResult, error) {
	defer seat.giveUp()
	deadline := time.Now().Add(limit)
	if !c.cancels.tryEnter() {
		seat.giveUp() // Otherwise its convoy could wait for itself.
		if err := c.cancels.enter(context.Background(), "Cancel", limit); err != nil {
			return cancelResult{}, err
		}
	}
	defer c.cancels.leave()
	cancel := call{
		method: "Cancel", deadline: deadline, request: func() any { return pending.request }, lastFault: &pending.lastFault,
		clusterID: pending.claim.clusterID, waitsOutConflict: true, batcher: &c.batcher, seat: seat,
	}
	answer, err := run[cancelResponse](c.cluster.ctx, c.cluster, &cancel)
	switch {
	case err == errClusterLeft:
		return cancelResult{hadEnded: true}, nil
	case err != nil && c.cluster.ctx.Err() != nil:
		return cancelResult{}, newError("OUTCOME_UNKNOWN", "the cluster has not confirmed the Cancel, and the client is closed")
	case err != nil:
		return cancelResult{}, err
	case answer.response.WasLive:
		return cancelResult{wasLive: true, wasNotHeld: pending.claim.token == 0 && answer.response.ReleasedToken == 0}, nil
	}
	// If a second attempt has an unknown outcome, that attempt may have ended the claim.
	isOnlyAttempt := cancel.unsettled == 1
	// A claim that has expired before its Cancel arrived may have held the resource until then.
	mayHaveExpired := pending.claim.livesUntil.Remaining(clock.Now()) <= 0
	return cancelResult{
		hadEnded:   isOnlyAttempt || c.wasEndedByOthers(pending.request.RequestID, deadline),
		wasNotHeld: isOnlyAttempt && pending.claim.wasRefused && !mayHaveExpired && pending.err == nil,
	}, nil
}

// wasEndedByOthers reports whether another client ended the claim. It sends a renewal, because the refusal contains the
// end reason. Without a response, it returns false.
func (c *Client) wasEndedByOthers(requestID []byte, deadline time.Time) bool {
	renewed, err := run[renewResponse](c.cluster.ctx, c.cluster, &call{
		method: "Renew", deadline: deadline, request: func() any { return renewRequest{RequestIDs: [][]byte{requestID}} },
	})
	if err != nil || len(renewed.response.Results) != 1 || renewed.response.Results[0].Refused == nil {
		return false
	}
	why := renewed.response.Results[0].Refused.decode().Metadata["why"]
	return why == "forced" || why == "released"
}

func (c *cancellation) wait(ctx context.Context) error {
	select {
	case <-c.done:
		return c.err
	case <-ctx.Done():
		if fault := c.lastFault.Load(); fault != nil {
			return fmt.Errorf("leasehold: %w; last fault: %s", ctx.Err(), fault.Message)
		}
		return ctx.Err()
	}
}
