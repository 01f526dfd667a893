package leasehold

import (
	"context"
	"errors"
	"iter"
	"sync"
)

// The maximum number of buffered results per observer.
const backlogMax = 1_000

// Observe follows the exclusive holder of a resource, such as the leader of an election. It yields the current holder,
// and then each change: another holder, another note, or nil for no holder. It needs the "inspect" permission. With the
// name of a slot, such as "orders#200", it follows the holder of that slot. A revoked lease counts until it has ended.
//
// Holders come in the order of their tokens, and nil can come between two of them. A holder may have been replaced by
// the time that it is yielded. After an outage, the sequence skips to the current holder. All observers of a resource
// share one watch of the client, so even the first result can lag behind [Client.Get]. If a loop falls 1,000 results
// behind, the oldest results are dropped.
//
// If the observer has had no working watch for [Config.Timeout], it yields [ErrUnavailable], and again after each
// further timeout. The last holder may then be out of date. Continue the loop: after the outage, the observer yields
// the current holder, even if it is the same. Every other error ends the sequence, and so does cancelling ctx.
func (c *Client) Observe(ctx context.Context, resource string) iter.Seq2[*Holder, error] {
	return func(yield func(*Holder, error) bool) {
		ctx, unbind := bind(ctx, c.open)
		defer unbind()
		o := &observer{wake: make(chan struct{}, 1)}
		defer c.subscribe(resource, o)()
		for {
			result := o.next(ctx)
			var holder *Holder
			if result.holder.Token != 0 {
				holder = &result.holder
			}
			if !yield(holder, result.err) || result.isFinal() {
				return
			}
		}
	}
}

// An observation is one result of Observe. The zero value says that there is no holder.
type observation struct {
	holder Holder
	err    error
}

func (o observation) isFinal() bool { return o.err != nil && !errors.Is(o.err, ErrUnavailable) }

// An observer is the bounded queue of one loop over Observe, so that a slow loop does not delay other loops.
type observer struct {
	wake    chan struct{}
	mu      sync.Mutex
	backlog []observation
}

func (o *observer) push(result observation) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.backlog = append(o.backlog, result); len(o.backlog) > backlogMax {
		o.backlog = o.backlog[1:]
	}
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

func (o *observer) next(ctx context.Context) observation {
	for ctx.Err() == nil {
		o.mu.Lock()
		if len(o.backlog) > 0 {
			result := o.backlog[0]
			o.backlog = o.backlog[1:]
			o.mu.Unlock()
			return result
		}
		o.mu.Unlock()
		select {
		case <-o.wake:
		case <-ctx.Done():
		}
	}
	return observation{err: interrupted(ctx, nil)}
}

// feeds holds one feed for each resource that a client observes.
type feeds struct {
	mu         sync.Mutex // also guards each feed
	byResource map[string]*feed
}

// A feed passes the results of one watcher to its observers.
type feed struct {
	observers map[*observer]struct{}
	last      *observation // the first result of a new observer
	stop      context.CancelFunc
}

// subscribe adds an observer to the feed of a resource. The feed's watcher runs until the last observer leaves.
func (c *Client) subscribe(resource string, o *observer) (unsubscribe func()) {
	c.feeds.mu.Lock()
	defer c.feeds.mu.Unlock()
	f := c.feeds.byResource[resource]
	if f == nil || f.last != nil && f.last.isFinal() {
		f = c.startFeed(resource)
		c.feeds.byResource[resource] = f
	}
	f.observers[o] = struct{}{}
	if f.last != nil {
		o.push(*f.last)
	}
	return func() {
		c.feeds.mu.Lock()
		defer c.feeds.mu.Unlock()
		if delete(f.observers, o); len(f.observers) > 0 {
			return
		}
		if f.stop(); c.feeds.byResource[resource] == f {
			delete(c.feeds.byResource, resource)
		}
	}
}

func (c *Client) startFeed(resource string) *feed {
	ctx, stop := context.WithCancel(c.open)
	f := &feed{observers: map[*observer]struct{}{}, stop: stop}
	w := watcher{client: c, resource: resource, publish: func(result observation) {
		c.feeds.mu.Lock()
		defer c.feeds.mu.Unlock()
		f.last = &result
		for o := range f.observers {
			o.push(result)
		}
	}}
	c.cluster.spawn(func() { w.run(ctx) })
	return f
}
