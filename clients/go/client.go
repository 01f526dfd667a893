package leasehold

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// Concurrency limits for Cancel and Get. Thousands of leases can end, or observers start, at the same time. Without a
// limit, their calls would time out together, and the retries would keep the node overloaded.
const (
	cancelsMax = 256
	getsMax    = 64
)

// A Client acquires leases from one cluster, and renews them in the background. It is safe for concurrent use, and one
// Client is enough for thousands of leases.
type Client struct {
	config  Config
	cluster *cluster

	open      context.Context // ends when Close begins
	beginStop context.CancelFunc
	close     func() error
	// claims counts each running Acquire, each lease, each Cancel in flight, and each log line of a lease. Close
	// waits for them.
	claims sync.WaitGroup
	wake   chan struct{} // wakes the renewer

	cancels semaphore
	gets    semaphore // limits the observers' Get calls
	feeds   feeds
	pauses  pauseDetector

	mu        sync.Mutex // may be locked while a Lease's mutex is held
	leases    map[*Lease]struct{}
	resources map[string]int // the number of leases on each resource
	visitAt   clock.Moment   // when the renewer next scans the leases
	stats     Stats          // without Held and MinRemaining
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
		config: config, cluster: cluster, wake: make(chan struct{}, 1), cancels: make(semaphore, cancelsMax), gets: make(semaphore, getsMax),
		feeds:  feeds{byResource: map[string]*feed{}},
		leases: map[*Lease]struct{}{}, resources: map[string]int{}, visitAt: clock.Now().Add(never),
	}
	c.open, c.beginStop = context.WithCancel(cluster.ctx)
	c.close = sync.OnceValue(c.shutDown)
	go c.renewer()
	return c, nil
}

// Close abandons all leases, as [Lease.Abandon] does, and makes all other calls fail with [ErrClosed]. It waits up to
// [Config.Timeout] for the cluster to confirm that the leases and waiting claims have ended. Then it stops the client's
// goroutines and closes its connections.
//
// If the error is [ErrUnavailable], the remaining claims expire after their ttl. Further calls return the same result.
func (c *Client) Close() error { return c.close() }

func (c *Client) shutDown() error {
	defer c.cluster.stop()
	timeout := time.AfterFunc(c.config.Timeout, c.cluster.stop)
	c.mu.Lock()
	c.beginStop()
	c.mu.Unlock()
	for _, lease := range c.held() {
		lease.lose("the client was closed", byAbandon)
	}
	c.claims.Wait()
	if !timeout.Stop() {
		return newError("OUTCOME_UNKNOWN", "the cluster has not confirmed the end of all claims within %v; "+
			"they expire after their ttl", c.config.Timeout)
	}
	return nil
}

// A semaphore limits the concurrent calls of one method.
type semaphore chan struct{}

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
	done chan struct{} // closed after the response, or after the request timeout
	err  error
	// hadEnded is true if the claim had definitely ended before this Cancel.
	hadEnded  bool
	lastFault atomic.Pointer[Error]
}

// cancel ends a waiting or held claim. After the request timeout it keeps retrying until the claim must have expired.
// about has the claim's attributes for the log. The caller must already be counted in c.claims, which Close waits for.
func (c *Client) cancel(request cancelRequest, ttl time.Duration, about ...any) *cancellation {
	result := &cancellation{done: make(chan struct{})}
	try := func(limit time.Duration) (hadEnded bool, err error) {
		deadline := time.Now().Add(limit)
		if err := c.cancels.enter(context.Background(), "Cancel", limit); err != nil {
			return false, err
		}
		defer c.cancels.leave()
		cancel := call{
			method: "Cancel", deadline: deadline, request: func() any { return request }, lastFault: &result.lastFault,
		}
		answer, err := run[cancelResponse](c.cluster.ctx, c.cluster, &cancel)
		if err != nil && c.cluster.ctx.Err() != nil {
			return false, closed()
		}
		if err != nil || answer.response.WasLive {
			return false, err
		}
		// If a second attempt has an unknown outcome, that attempt may have ended the claim.
		return cancel.unsettled == 1 || c.wasEndedByOthers(request.RequestID, deadline), nil
	}
	c.claims.Add(1)
	go func() {
		defer c.claims.Done()
		hadEnded, err := try(c.config.Timeout)
		result.hadEnded, result.err = hadEnded, err
		close(result.done)
		if detailsOf(err).isFault() {
			_, err = try(ttl)
		}
		if err != nil && c.cluster.ctx.Err() == nil {
			c.config.Logger.With(about...).Warn("leasehold: could not release or cancel a claim; it remains until it expires",
				"error", err)
		}
	}()
	return result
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
