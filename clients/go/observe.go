package leasehold

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"net/http"
	"time"
)

// An observer reads its resource again after this much silence, because its node may be stuck. A watch on a busy
// cluster reports its progress every 5 s.
const watchSilenceMax = 8 * time.Second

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
	ctx, unbind := c.bind(ctx)
	defer unbind()
	read, err := c.get(ctx, resource)
	if err != nil || read.response.State.Lease == nil {
		return nil, err
	}
	holders := []Holder{*read.response.State.Lease.holder()}
	for _, other := range read.response.State.OtherLeases {
		holders = append(holders, *other.holder())
	}
	return holders, nil
}

func (c *Client) get(ctx context.Context, resource string) (*attempt[getResponse], error) {
	if err := checkText("the resource", resource); err != nil {
		return nil, err
	}
	deadline := time.Now().Add(c.config.Timeout)
	if err := c.cluster.ready(ctx, deadline, false); err != nil {
		return nil, err
	}
	return run[getResponse](ctx, c.cluster, &call{
		method: "Get", deadline: deadline, request: func() any { return getRequest{resource} },
	})
}

// Observe follows the exclusive holder of a resource, such as the leader of an election. It yields the current holder,
// and then each change: another holder, another note, or nil for no holder. It needs the right "inspect".
//
// Holders come in the order of their tokens, and nil can come between two of them. A holder may have been replaced by
// the time that it is yielded. After an outage, the sequence skips to the current holder.
//
// An error ends the sequence. Only the first result can be [ErrUnavailable], because afterwards the client retries
// until ctx ends or the client is closed.
func (c *Client) Observe(ctx context.Context, resource string) iter.Seq2[*Holder, error] {
	return func(yield func(*Holder, error) bool) {
		ctx, unbind := c.bind(ctx)
		defer unbind()
		var last *Holder // the zero Holder stands for no holder
		isStopped := false
		report := func(holder *Holder) bool {
			var current Holder
			if holder != nil {
				current = *holder
			}
			if last == nil || *last != current {
				last, isStopped = &current, !yield(holder, nil)
			}
			return !isStopped
		}
		for faults := 1; ; faults++ {
			began := time.Now()
			err := c.observe(ctx, resource, report)
			failure := detailsOf(err)
			switch {
			case isStopped:
				return
			case ctx.Err() != nil:
				yield(nil, interrupted(ctx, nil))
				return
			case err != nil && (last == nil || !failure.Is(ErrUnavailable)):
				yield(nil, err)
				return
			case err != nil:
				c.cluster.warn(failure)
			case time.Since(began) > time.Second:
				faults = 1
			}
			sleep(ctx, backoff(faults, failure))
		}
	}
}

// observe reads a resource, and watches it on the same node until the watch ends. It returns only the error of the
// read, because the next read meets every lasting error of the watch.
func (c *Client) observe(ctx context.Context, resource string, report func(*Holder) bool) error {
	read, err := c.get(ctx, resource)
	if err != nil {
		return err
	}
	var holder *Holder
	if lease := read.response.State.Lease; lease != nil && isExclusive(lease.Kind) {
		holder = lease.holder()
	}
	if !report(holder) {
		return nil
	}
	for message := range read.link.watch(ctx, read.clusterID, watchRequest{resource, read.response.Revision, true}) {
		for _, event := range message.Events {
			if event.Token == 0 || !isExclusive(event.LeaseKind) {
				continue
			}
			switch event.Kind {
			case "EVENT_KIND_GRANTED", "EVENT_KIND_NOTE_SET":
				holder = &Holder{Name: event.Holder, Token: event.Token, Note: event.Note}
			case "EVENT_KIND_RELEASED", "EVENT_KIND_EXPIRED":
				holder = nil
			default:
				continue
			}
			if !report(holder) {
				return nil
			}
		}
	}
	return nil
}

// watch yields the messages of a watch, until it fails or falls silent. Each message is in an envelope: a byte of
// flags, and its length in four bytes.
func (l *link) watch(ctx context.Context, clusterID string, request watchRequest) iter.Seq[watchResponse] {
	return func(yield func(watchResponse) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer l.finished(false)
		silence := time.AfterFunc(watchSilenceMax, cancel)
		defer silence.Stop()
		content := encode(request)
		envelope := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(content))), content...)
		header := http.Header{"Content-Type": {"application/connect+json"}}
		body, failure := l.send(ctx, leaseService+"Watch", clusterID, header, envelope)
		if failure != nil {
			return
		}
		defer body.Close()
		for {
			var head [5]byte
			var message watchResponse
			if _, err := io.ReadFull(body, head[:]); err != nil || head[0] != 0 {
				return
			}
			length := min(binary.BigEndian.Uint32(head[1:]), answerBytesMax)
			content, err := io.ReadAll(io.LimitReader(body, int64(length)))
			silence.Stop()
			if errors.Join(err, json.Unmarshal(content, &message)) != nil || !yield(message) {
				return
			}
			silence.Reset(watchSilenceMax)
		}
	}
}
