package leasehold

// AcquireAll claims its resources in rounds. A round is one Batch of try-locks, in which each claim depends on the one
// before it. So the client gets a prefix of the resources, as if it had claimed them one at a time.

import (
	"context"
	"sync"
	"time"
)

// The least size of a round that follows an incomplete one. The first round has up to batchItemsMax claims.
const roundMin = 16

// acquireEach acquires the resources in order. On error, it also returns the leases acquired so far.
func (c *Client) acquireEach(
	ctx context.Context, resources []string, options Options, waitEnds time.Time,
) (leases []*Lease, err error) {
	request := c.newAcquireRequest(options)
	for window := batchItemsMax; err == nil && len(leases) < len(resources); {
		rest := resources[len(leases):]
		mustClaimAlone := len(rest) == 1
		if !mustClaimAlone {
			var granted []*Lease
			names := rest[:min(window, len(rest))]
			granted, mustClaimAlone, err = c.acquireRound(ctx, names, &request, options, waitEnds)
			if leases = append(leases, granted...); len(granted) < len(names) {
				window = max(len(granted), roundMin/2)
			}
			window = min(2*window, batchItemsMax)
		}
		if mustClaimAlone {
			request.Resource = resources[len(leases)]
			acquire := c.acquire
			if c.isNested(ctx, request.Resource, options) {
				acquire = c.acquireNested
			}
			var lease *Lease
			if lease, err = acquire(ctx, &request, options, waitEnds); err == nil {
				leases = append(leases, lease)
			}
		}
	}
	return leases, err
}

// acquireRound returns the leases on a prefix of the resources. mustClaimAlone says that the next resource needs an
// ordinary acquire, which can wait. Without that and without an error, the caller goes on with a new round.
func (c *Client) acquireRound(
	ctx context.Context, resources []string, request *acquireRequest, options Options, waitEnds time.Time,
) (granted []*Lease, mustClaimAlone bool, err error) {
	frees := make([]uint64, len(resources))
	for i, resource := range resources {
		defer c.useResource(resource)()
		frees[i] = c.frees(resource)
	}
	leases, failures := c.claimInOrder(ctx, resources, *request, options, waitEnds)
	count := 0
	for count < len(leases) && failures[count] == nil {
		count++
	}
	if granted = leases[:count]; count == len(leases) {
		return granted, false, nil
	}
	// Faults can leave leases after the first failure. Waiting while it holds them, the client could deadlock.
	c.discardAll(ctx, leases[count:], waitEnds)
	switch failure := failures[count]; {
	case detailsOf(failure).Reason == "PREDECESSOR_NOT_HELD":
		return granted, false, nil
	case ctx.Err() != nil:
		return granted, false, failure
	case options.Wait > 0 || c.isNested(ctx, resources[count], options):
		return granted, true, nil
	default:
		request.Resource = resources[count]
		return granted, false, c.afterFailedClaim(ctx, request, options, waitEnds, frees[count], failure)
	}
}

// claimInOrder makes one try-lock for each resource. It returns a lease or an error for each.
func (c *Client) claimInOrder(
	ctx context.Context, resources []string, request acquireRequest, options Options, waitEnds time.Time,
) ([]*Lease, []error) {
	leases, failures := make([]*Lease, len(resources)), make([]error, len(resources))
	options, waitEnds = withoutWait(options, waitEnds)
	convoy := c.batcher.newConvoy()
	var running sync.WaitGroup
	var previous []byte
	for i, resource := range resources {
		request, seat := request, convoy.reserve()
		request.Resource, request.RequestID, request.PredecessorID = resource, newRequestID(), previous
		previous = request.RequestID
		running.Add(1)
		go func() {
			defer running.Done()
			defer seat.giveUp()
			leases[i], failures[i] = c.claim(ctx, request, options, waitEnds, seat)
		}()
	}
	convoy.start()
	running.Wait()
	return leases, failures
}
