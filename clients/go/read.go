package leasehold

import (
	"context"
	"time"
)

// A Holder describes a lease of any client. The lease may have ended since it was read.
type Holder struct {
	Name  string // the [Config.Holder] of its client
	Token uint64 // the fencing token
	Note  string // from [Options.Note] or [Lease.SetNote]
	Slot  int    // the number of the slot; 0 if the resource has no slots
}

func (l wireLease) holder() *Holder { return &Holder{l.Holder, l.Token, l.Note, l.Slot} }

// Get returns the holders of a resource, oldest first, and at most 101. A free resource has none. The read is
// linearizable, and needs the right "inspect".
func (c *Client) Get(ctx context.Context, resource string) ([]Holder, error) {
	ctx, unbind := bind(ctx, c.open)
	defer unbind()
	read, err := c.get(ctx, resource, c.config.Timeout, nil)
	if err != nil || read.response.State.Lease == nil {
		return nil, err
	}
	holders := []Holder{*read.response.State.Lease.holder()}
	for _, other := range read.response.State.OtherLeases {
		holders = append(holders, *other.holder())
	}
	return holders, nil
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

// A Resource is an item of [Client.List].
type Resource struct {
	Name        string
	Holder      *Holder // the oldest holder; nil during a lock-delay
	Holders     int     // the number of leases
	QueueLength int     // the number of waiting claims
}

// List returns the resources in use whose names start with prefix, in byte order. It needs the right "inspect". It
// reads 1,000 resources at a time, so a longer list is not a snapshot.
func (c *Client) List(ctx context.Context, prefix string) ([]Resource, error) {
	if err := checkText("the prefix", prefix); err != nil {
		return nil, err
	}
	ctx, unbind := bind(ctx, c.open)
	defer unbind()
	var resources []Resource
	request := listRequest{Prefix: prefix, PageSize: pageSize}
	for {
		page, err := runWhenReady[listResponse](ctx, c.cluster, &call{
			method: "List", deadline: time.Now().Add(c.config.Timeout), request: func() any { return request },
		})
		if err != nil {
			return nil, err
		}
		for _, state := range page.response.Resources {
			resource := Resource{Name: state.Resource, Holders: state.Holders, QueueLength: state.QueueLength}
			if state.Lease != nil {
				resource.Holder = state.Lease.holder()
			}
			resources = append(resources, resource)
		}
		if request.PageToken = page.response.NextPageToken; request.PageToken == "" {
			return resources, nil
		}
	}
}
