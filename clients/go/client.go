package leasehold

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"example.com/leasehold/clients/go/internal/clock"
)

// Further Cancel calls wait in the client, because thousands of leases can end at once, also during an outage.
const cancelsMax = 256

// A Client acquires leases from one cluster, and renews them in the background. It is safe for concurrent use, and one
// Client is enough for thousands of leases.
type Client struct {
	config  Config
	cluster *cluster
	stop    context.CancelFunc // ends all goroutines and connections

	open      context.Context // ends when Close begins
	beginStop context.CancelFunc
	close     func() error
	// claims counts each running Acquire, each lease, and each Cancel under way. Close waits for them.
	claims sync.WaitGroup
	wake   chan struct{} // wakes the renewer

	cancels chan struct{} // has an element for each Cancel that is being sent

	mu      sync.Mutex // may be locked while a Lease's mutex is held
	leases  map[*Lease]struct{}
	visitAt clock.Moment // when the renewer next visits the leases
}

// New checks the configuration, and reads the files that it names. The client connects when it is first used. Call
// [Client.Close] when it is no longer needed.
//
// An error has the reason BAD_FIELD.
func New(config Config) (*Client, error) {
	credentials, err := loadCredentials(config)
	if err != nil {
		return nil, err
	}
	if config, err = config.withDefaults(credentials.tls.Load() != nil); err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	c := &Client{
		config: config, cluster: newCluster(ctx, config, credentials), stop: stop,
		wake: make(chan struct{}, 1), cancels: make(chan struct{}, cancelsMax),
		leases: map[*Lease]struct{}{}, visitAt: clock.Now().Add(never),
	}
	c.open, c.beginStop = context.WithCancel(ctx)
	c.close = sync.OnceValue(c.shutDown)
	go credentials.reload(ctx)
	go c.renewer()
	return c, nil
}

// Close abandons all leases, as [Lease.Abandon] does, and makes all other calls fail with [ErrClosed]. It waits up to
// [Config.Timeout] for the cluster to confirm that the leases and waiting claims have ended. Then it ends the client's
// goroutines and connections.
//
// If the error is [ErrUnavailable], the remaining claims expire after their ttl. Further calls return the same result.
func (c *Client) Close() error { return c.close() }

func (c *Client) shutDown() error {
	defer c.stop()
	timeout := time.AfterFunc(c.config.Timeout, c.stop)
	c.mu.Lock()
	c.beginStop()
	c.mu.Unlock()
	for _, lease := range c.held() {
		lease.lose("the client was closed")
	}
	c.claims.Wait()
	if !timeout.Stop() {
		return newError("OUTCOME_UNKNOWN", "the cluster has not confirmed the end of all claims within %v; "+
			"they expire after their ttl", c.config.Timeout)
	}
	return nil
}

// bind returns a context that also ends when the client is closed.
func (c *Client) bind(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if c.open.Err() != nil {
		cancel(ErrClosed)
	}
	forget := context.AfterFunc(c.open, func() { cancel(ErrClosed) })
	return ctx, func() {
		forget()
		cancel(nil)
	}
}

// A cancellation is a Cancel call that runs in the background.
type cancellation struct {
	done chan struct{} // closed after the answer, or after the request timeout
	err  error
}

// cancel ends a claim, whether it waits or is held. After the request timeout it goes on trying until the claim must
// have expired. The caller is counted in c.claims.
func (c *Client) cancel(requestID []byte, ttl time.Duration, workStopped bool) *cancellation {
	result := &cancellation{done: make(chan struct{})}
	try := func(limit time.Duration) error {
		deadline := time.Now().Add(limit)
		select {
		case c.cancels <- struct{}{}:
			defer func() { <-c.cancels }()
		case <-time.After(limit):
			return newError("QUEUE_FULL", "a Cancel has waited for %v behind %d unanswered ones", limit, cancelsMax)
		}
		_, err := run[struct{}](c.cluster.ctx, c.cluster, &call{
			method: "Cancel", deadline: deadline, request: func() any { return cancelRequest{requestID, workStopped} },
		})
		if err != nil && c.cluster.ctx.Err() != nil {
			return closed()
		}
		return err
	}
	c.claims.Add(1)
	go func() {
		defer c.claims.Done()
		err := try(c.config.Timeout)
		result.err = err
		close(result.done)
		if detailsOf(err).isFault() {
			err = try(ttl)
		}
		if err != nil && c.cluster.ctx.Err() == nil {
			slog.Warn("leasehold: a claim could not be ended, so it stays until it expires", "error", err)
		}
	}()
	return result
}

func (c *cancellation) wait(ctx context.Context) error {
	select {
	case <-c.done:
		return c.err
	case <-ctx.Done():
		return ctx.Err()
	}
}
