package leasehold

import (
	"context"
	"encoding/binary"
	"io"
	"net/http"
	"time"
)

// A watch that is silent for this long is stuck, because the node reports progress every 5 s.
const watchSilenceMax = 12 * time.Second

// A watcher follows one resource across failures, and publishes the results for Observe.
type watcher struct {
	client   *Client
	resource string
	publish  func(observation)

	last     *observation // nil before the first result
	deadline time.Time    // deadline for establishing the next watch
	node     *node        // the node of the last watch
}

// run returns when ctx ends, or after it has published a final error.
func (w *watcher) run(ctx context.Context) {
	w.restartTimeout()
	for faults := 1; ; faults++ {
		began := time.Now()
		fault := detailsOf(w.follow(ctx))
		switch {
		case ctx.Err() != nil:
			return
		// A bad certificate is a wrong setting at first. Later it is an outage, for example during a rotation.
		case !w.client.cluster.isOutage(fault) && (fault.Reason != "BAD_CERTIFICATE" || w.last == nil):
			w.report(observation{err: fault})
			return
		case !time.Now().Before(w.deadline):
			failure := newError(fault.Reason, "the observer cannot follow %s: %s", quoteName(w.resource), fault.Message)
			failure.Metadata, failure.isTransient = fault.Metadata, true
			if w.report(observation{err: failure}); fault.isConflict() {
				w.client.cluster.warn(failure)
			}
			w.restartTimeout()
		case time.Since(began) > time.Second:
			faults = 1
		}
		sleep(ctx, backoff(faults, fault))
	}
}

func (w *watcher) restartTimeout() { w.deadline = time.Now().Add(w.client.config.Timeout) }

// timeout returns the limit for a request. It is never very short, because a timeout would then hide the real cause.
func (w *watcher) timeout() time.Duration {
	return max(time.Until(w.deadline), w.client.config.Timeout/10)
}

// report publishes each error, and each holder that differs from the last result.
func (w *watcher) report(result observation) {
	if w.last == nil || *w.last != result {
		w.last = &result
		w.publish(result)
	}
}

// follow reads the resource, and watches it on the same node until the watch ends. Each call begins at another node,
// because a node at its watch limit still answers the read, but refuses the watch.
func (w *watcher) follow(ctx context.Context) error {
	if err := w.client.gets.enter(ctx, "Get", w.timeout()); err != nil {
		return err
	}
	read, err := w.client.get(ctx, w.resource, w.timeout(), w.node)
	w.client.gets.leave()
	if err != nil {
		return err
	}
	w.node = read.link.node
	var current observation
	if lease := read.response.State.Lease; lease != nil && w.follows(lease.Kind) {
		current.holder = *lease.holder()
		current.holder.Revoked = false // The event of a new note does not have this flag, so it could not be kept correct.
	}
	// After an error, reporting a holder signals recovery, so wait until the watch is established.
	if w.last == nil || w.last.err == nil {
		w.report(current)
	}
	request, hasWorked := watchRequest{w.resource, read.response.Revision, true}, false
	fault := read.link.watch(ctx, read.clusterID, request, w.timeout(), func(message watchResponse) {
		if !hasWorked {
			hasWorked = true
			w.report(current)
		}
		w.reportEvents(message)
	})
	if hasWorked {
		w.restartTimeout()
	}
	if fault.Is(ErrUnavailable) {
		return fault
	}
	// Treat refusals such as REVISION_NOT_RETAINED as transient. A permanent one also fails the next Get.
	return newError("UNREACHABLE", "%s has refused the watch: %s", w.node, fault.Message)
}

// follows reports whether a lease of this kind is the only holder of the watched name.
func (w *watcher) follows(kind enum) bool {
	return isExclusive(kind) || slotSuffix.MatchString(w.resource)
}

func (w *watcher) reportEvents(message watchResponse) {
	for _, event := range message.Events {
		if holder, isChange := event.holder(); isChange && w.follows(event.LeaseKind) {
			w.report(observation{holder: holder})
		}
	}
}

// holder returns the lease after the event, or the zero Holder if it has ended. Events of queued claims are ignored.
// So is a revocation, because the lease is still held, and so are the kinds that this client does not know.
func (e wireEvent) holder() (holder Holder, isChange bool) {
	switch e.Kind {
	case "EVENT_KIND_GRANTED", "EVENT_KIND_NOTE_SET":
		return Holder{Name: e.Holder, Token: e.Token, Note: e.Note, Slot: e.Slot}, e.Token != 0
	case "EVENT_KIND_RELEASED", "EVENT_KIND_EXPIRED":
		return Holder{}, e.Token != 0
	}
	return Holder{}, false
}

// watch passes the messages of a watch to receive, and returns why the watch has ended. The timeout is for the first
// message. After a rotation of the credentials, the watch resumes without a gap.
func (l *link) watch(
	ctx context.Context, clusterID string, request watchRequest, timeout time.Duration, receive func(watchResponse),
) (failure *Error) {
	for l != nil {
		bearer := *l.node.cluster.credentials.bearer.Load()
		failure = l.stream(ctx, clusterID, bearer, request, timeout, func(message watchResponse) {
			request.AfterRevision = max(request.AfterRevision, message.Revision)
			receive(message)
		})
		l = l.afterRotation(failure, bearer)
	}
	return failure
}

func (l *link) stream(
	ctx context.Context, clusterID, bearer string, request watchRequest, timeout time.Duration, receive func(watchResponse),
) (failure *Error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout = min(timeout, watchSilenceMax)
	silence := time.AfterFunc(timeout, cancel)
	defer func() {
		if silence.Stop(); ctx.Err() != nil {
			failure = l.node.silence(timeout)
		}
		l.finished(false)
	}()
	content := encode(request)
	envelope := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(content))), content...)
	header := http.Header{"Content-Type": {"application/connect+json"}}
	body, failure := l.send(ctx, leaseService.path+"Watch", clusterID, bearer, header, envelope)
	if failure != nil {
		return failure
	}
	defer body.Close()
	for {
		message, failure := l.readEnvelope(body)
		if failure != nil {
			return failure
		}
		if l.node.cluster.currentID() != clusterID {
			return newError("UNREACHABLE", "%s belongs to the cluster that the client has left", l.node)
		}
		receive(message)
		timeout = watchSilenceMax
		silence.Reset(timeout)
	}
}

// readEnvelope reads one message of a stream: a byte of flags, the length in four bytes, and the JSON.
func (l *link) readEnvelope(body io.Reader) (message watchResponse, failure *Error) {
	var head [5]byte
	if _, err := io.ReadFull(body, head[:]); err != nil {
		return message, l.node.connectionError(err)
	}
	content := io.LimitReader(body, int64(binary.BigEndian.Uint32(head[1:])))
	switch failure = l.read(io.NopCloser(content), &message); {
	case failure != nil:
	case message.Error != nil:
		failure = l.node.serverError(message.Error)
	case head[0] != 0:
		failure = newError("UNREACHABLE", "%s has ended the watch", l.node)
	}
	return message, failure
}
