package leasehold

import "context"

// A leaseContext ends when one of its leases gets a stop notice. Its methods read the clock first, because the
// renewer's timer can fire late after a pause.
//
// It embeds a standard context, so package context cancels derived contexts synchronously, without a goroutine.
type leaseContext struct {
	context.Context
	leases []*Lease
}

// withLeases returns a context that is cancelled with parent, or when any lease gets a stop notice.
func withLeases(parent context.Context, leases ...*Lease) context.Context {
	ctx, cancel := context.WithCancelCause(parent)
	cancelOnNotice(leases, cancel)
	return &leaseContext{ctx, leases}
}

func cancelOnNotice(leases []*Lease, cancel context.CancelCauseFunc) {
	for _, l := range leases {
		l.mu.Lock()
		if l.notice != nil {
			cancel(l.notice)
		} else {
			l.cancels = append(l.cancels, cancel)
		}
		l.mu.Unlock()
	}
}

func (c *leaseContext) Done() <-chan struct{} {
	readClocks(c)
	return c.Context.Done()
}

func (c *leaseContext) Err() error {
	readClocks(c)
	return c.Context.Err()
}

// Value reads the clock for every key, because context.Cause of Go 1.24 calls only this method.
func (c *leaseContext) Value(key any) any {
	if c.Context.Err() == nil {
		for _, l := range c.leases {
			l.readClock()
		}
		if key != (clockKey{}) {
			readClocks(c.Context)
		}
	}
	return c.Context.Value(key)
}

// clockKey is the key that readClocks looks up. No context has a value for it.
type clockKey struct{}

// readClocks makes each leaseContext among ctx and its ancestors read the clock. It looks up a missing key, because
// Value is the only method that every derived context passes on to its parent.
func readClocks(ctx context.Context) { ctx.Value(clockKey{}) }

// bind derives the context for a request. It is also cancelled when open ends, that is, when the client is closed.
func bind(ctx, open context.Context) (context.Context, context.CancelFunc) {
	readClocks(ctx)
	ctx, cancel := context.WithCancelCause(ctx)
	if open.Err() != nil {
		cancel(ErrClosed)
	}
	forget := context.AfterFunc(open, func() { cancel(ErrClosed) })
	return ctx, func() {
		forget()
		cancel(nil)
	}
}

// untilAllEnd derives the context for a request that serves several calls. It is cancelled when all of them have ended.
func untilAllEnd(parent context.Context, calls []context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(parent)
	go func() {
		defer cancel()
		for _, call := range calls {
			select {
			case <-call.Done():
			case <-ctx.Done():
				return
			}
		}
	}()
	return ctx, cancel
}
