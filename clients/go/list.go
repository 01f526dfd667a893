package leasehold

import (
	"bytes"
	"context"
	"encoding/json"
	"slices"
	"sync"
	"time"
)

// A ResourceStatus is an item of [Client.List].
type ResourceStatus struct {
	Resource    string
	Holder      *Holder // the oldest holder; nil during a lock-delay, or if all waiters are disconnected
	HolderCount int     // the number of leases
	QueueLength int     // the number of waiting claims
}

// List returns the resources in use whose names start with prefix, in byte order. It needs the "inspect" permission. It
// reads up to 10,000 resources at a time, so a longer list is not a snapshot.
func (c *Client) List(ctx context.Context, prefix string) ([]ResourceStatus, error) {
	if err := checkText("the prefix", prefix); err != nil {
		return nil, err
	}
	ctx, unbind := bind(ctx, c.open)
	defer unbind()
	listing, err := c.list(ctx, prefix, nil)
	return listing.resources, err
}

// A listing has the resources of all pages. The other fields are those of the first page, so that a watch from its
// revision misses no change.
type listing struct {
	resources []ResourceStatus
	revision  uint64
	route
}

// list decodes each page while it fetches the next.
func (c *Client) list(ctx context.Context, prefix string, after *node) (listing, error) {
	var pages []*listPage
	var decoding sync.WaitGroup
	defer decoding.Wait()
	for request := (listRequest{Prefix: prefix, PageSize: pageSize}); pages == nil || request.PageToken != ""; {
		fetched, err := runWhenReady[encodedPage](ctx, c.cluster, &call{
			method: "List", deadline: time.Now().Add(c.config.Timeout), after: after,
			request: func() any { return request },
		})
		if err != nil {
			return listing{}, err
		}
		page := &listPage{route: route{fetched.link, fetched.clusterID}}
		pages, request.PageToken = append(pages, page), fetched.response.nextPageToken
		decoding.Add(1)
		go func() {
			defer decoding.Done()
			page.decode(fetched.response)
		}()
	}
	decoding.Wait()
	parts := make([][]ResourceStatus, len(pages))
	for i, page := range pages {
		if parts[i] = page.resources; page.failure != nil {
			return listing{}, page.failure
		}
	}
	return listing{slices.Concat(parts...), pages[0].revision, pages[0].route}, nil
}

// An encodedPage is a response of List, of which only the token is decoded.
type encodedPage struct {
	content       []byte
	nextPageToken string
}

// read decodes only the end of the message if it can, because the token follows the resources. If the text
// at the match is not the end of the outermost object, it is no valid JSON.
func (p *encodedPage) read(content []byte) error {
	var end struct{ NextPageToken string }
	at := bytes.LastIndex(content, []byte(`"nextPageToken"`))
	if at >= 0 && json.Unmarshal(slices.Concat([]byte("{"), content[at:]), &end) != nil {
		if err := json.Unmarshal(content, &end); err != nil {
			return err
		}
	}
	p.content, p.nextPageToken = content, end.NextPageToken
	return nil
}

type listPage struct {
	route
	resources []ResourceStatus
	revision  uint64
	failure   *Error
}

func (p *listPage) decode(encoded encodedPage) {
	var response listResponse
	if err := json.Unmarshal(encoded.content, &response); err != nil {
		p.failure = p.link.node.connectionError(err)
		return
	}
	if response.NextPageToken != encoded.nextPageToken {
		p.failure = newError("OUTCOME_UNKNOWN", "%s sent a page whose token this client cannot find", p.link.node)
		return
	}
	p.resources, p.revision = make([]ResourceStatus, len(response.Resources)), response.Revision
	for i, state := range response.Resources {
		p.resources[i] = ResourceStatus{state.Resource, (*Holder)(state.Lease), state.HolderCount, state.QueueLength}
	}
}
