package leasehold

import (
	"context"
	"time"
)

// A Holder describes a lease of any client. The lease may have ended since it was read.
type Holder struct {
	Name  string // the [Config.Holder] of its client, or the worker of [Client.RunShards]
	Token uint64 // the fencing token
	Note  string // from [Options.Note] or [Lease.SetNote]
	Slot  int    // the number of the slot; 0 if the resource has no slots
	// Revoked says that the lease is revoked, but still held. [Client.Observe] never sets it.
	Revoked bool
}

func (l wireLease) holder() *Holder { return &Holder{l.Holder, l.Token, l.Note, l.Slot, l.IsRevoked} }

// Get returns the holders of a resource, oldest first, and at most 101. A free resource has none. The read is
// linearizable, and needs the "inspect" permission. With the name of a slot, such as "orders#200", Get returns only the
// holder of that slot.
func (c *Client) Get(ctx context.Context, resource string) ([]Holder, error) {
	ctx, unbind := bind(ctx, c.open)
	defer unbind()
	read, err := c.get(ctx, resource, c.config.Timeout, nil)
	if err != nil {
		return nil, err
	}
	var holders []Holder
	for _, lease := range read.response.State.leases() {
		holders = append(holders, *lease.holder())
	}
	return holders, nil
}

func (s resourceState) leases() []wireLease {
	if s.Lease == nil {
		return nil
	}
	return append([]wireLease{*s.Lease}, s.OtherLeases...)
}

func (c *Client) get(
	ctx context.Context, resource string, timeout time.Duration, after *node,
) (*attempt[getResponse], error) {
	if err := checkText("the resource", resource); err != nil {
		return nil, err
	}
	return runWhenReady[getResponse](ctx, c.cluster, &call{
		method: "Get", deadline: time.Now().Add(timeout), after: after,
		request: func() any { return getRequest{resource} },
	})
}
