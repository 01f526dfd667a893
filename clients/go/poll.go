package leasehold

// This file has the parts of a retrier that only an Acquire with a wait uses. Its attempts are long polls. A waiter has
// one open poll, because the nodes limit the waiting calls. Only a poll at a silent node overlaps with the next.

import (
	"context"
	"time"
)

const (
	// The timeout of a poll while retrier.mayBeSkipped is set. A poll gets no response while it waits, so only its end
	// shows that it has arrived.
	shortPoll = time.Second
	// A node is silent if it has not ended a poll this long after its timeout.
	pollGrace = time.Second
)

// pollTimeout returns the time after which the node must end the next poll.
func (r *retrier[T]) pollTimeout() time.Duration {
	if r.mayBeSkipped {
		return min(r.interval, shortPoll)
	}
	return r.interval
}

// onPollEnd handles the latest poll, which has ended without a definite response.
func (r *retrier[T]) onPollEnd(ctx context.Context, a *attempt[T]) (time.Duration, error) {
	n, failure := a.link.node, a.failure
	// An early timeout comes from a proxy. After a pause of this process, a late one can be the client's own.
	if took := time.Since(a.began); failure.isTimeout && a.limit/2 <= took && took < a.limit+a.grace {
		if r.faults.count > 0 {
			r.cluster.prefer(n)
		}
		a.link.followHint()
		r.faults, r.unaccepted, r.mayBeSkipped = faults{}, nil, false
		return r.send(ctx, nil), nil
	}
	r.mayBeSkipped = true
	next, err := r.onFault(ctx, n, failure)
	switch {
	case !failure.isWaitLimit():
	case r.hasNoRoom():
		// Retries would queue the new waiters in a random order, and could take the room of a queued one.
		return 0, failure
	case r.wasQueued && time.Since(r.faults.since) > pollGrace:
		r.cluster.warn(failure) // Grants skip the claim soon.
	}
	return next, err
}

// onQueued starts the first poll, after a Batch has queued the claim.
func (r *retrier[T]) onQueued(ctx context.Context, a *attempt[T]) time.Duration {
	a.link.followHint()
	r.first = nil // The poll is no retry.
	return r.send(ctx, nil)
}

// recordPoll records the failure of any poll. A node that ends a poll without refusing it has probably queued the claim.
func (r *retrier[T]) recordPoll(a *attempt[T]) {
	r.wasQueued = r.wasQueued || a.failure.mayBeApplied() && time.Since(a.began) < a.limit+a.grace
}

// hasNoRoom reports whether a refusal at the limit ends a new waiter. If a poll has had no response, the claim may be
// queued, so the waiter first retries for most of the request timeout.
func (r *retrier[T]) hasNoRoom() bool {
	isSettled := r.unsettled == 0 || r.unsettled == 1 && r.isQueuedByBatch
	return !r.wasQueued && (isSettled && r.cluster.hasOnly(r.faults.nodes) || time.Since(r.first.began) > r.cluster.timeout*4/5)
}

// onSilentPoll records that the latest poll has outlasted its timeout. That poll stays open a little longer, because the
// network may only be slow.
func (r *retrier[T]) onSilentPoll(waited time.Duration) {
	link := r.latest.link
	link.timedOut(r.timeout)
	r.cluster.surveySoon()
	r.faults.add(link.node, link.node.silence(waited))
	r.warnAboutLongOutage()
	r.recordSilence(link.node)
	r.mayBeSkipped = true
}
