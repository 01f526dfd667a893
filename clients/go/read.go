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

// A ResourceStatus is an item of [Client.List].
type ResourceStatus struct {
	Resource    string
	Holder      *Holder // the oldest holder; nil during a lock-delay, or if all waiters are disconnected
	HolderCount int     // the number of leases
	QueueLength int     // the number of waiting claims
}

// List returns the resources in use whose names start with prefix, in byte order. It needs the "inspect" permission. It
// reads 1,000 resources at a time, so a longer list is not a snapshot.
func (c *Client) List(ctx context.Context, prefix string) ([]ResourceStatus, error) {
	if err := checkText("the prefix", prefix); err != nil {
		return nil, err
	}
	ctx, unbind := bind(ctx, c.open)
	defer unbind()
	listing, err := c.list(ctx, prefix, nil)
	if err != nil {
		return nil, err
	}
	var resources []ResourceStatus
	for _, state := range listing.response.Resources {
		resource := ResourceStatus{Resource: state.Resource, HolderCount: state.HolderCount, QueueLength: state.QueueLength}
		if state.Lease != nil {
			resource.Holder = state.Lease.holder()
		}
		resources = append(resources, resource)
	}
	return resources, nil
}

// list merges all pages into the first, so that a watch from the returned revision misses no change.
func (c *Client) list(ctx context.Context, prefix string, after *node) (first *attempt[listResponse], err error) {
	request := listRequest{Prefix: prefix, PageSize: pageSize}
	for {
		page, err := runWhenReady[listResponse](ctx, c.cluster, &call{
			method: "List", deadline: time.Now().Add(c.config.Timeout), after: after,
			request: func() any { return request },
		})
		if err != nil {
			return nil, err
		}
		if first == nil {
			first = page
		} else {
			first.response.Resources = append(first.response.Resources, page.response.Resources...)
		}
		if request.PageToken = page.response.NextPageToken; request.PageToken == "" {
			return first, nil
		}
	}
}
