package leasehold

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"
)

const (
	// How long a caller waits for a blocked logger.
	logWaitMax = 200 * time.Millisecond
	// The number of lines that can wait for a blocked logger.
	logLinesMax = 100_000
)

// A logQueue is a bounded queue in front of the application's logger. That logger may block, panic or use a lease, so
// it runs only on the queue's goroutine, which exists while there are lines.
type logQueue struct {
	mu        sync.Mutex
	lines     []func()
	dropped   int
	isWriting bool
	latest    <-chan struct{}
}

// A queuedHandler is the [slog.Handler] that writes to a logQueue. It never waits.
type queuedHandler struct {
	queue  *logQueue
	target func() slog.Handler // a function, because WithAttrs is also code of the application
}

func (h queuedHandler) Enabled(context.Context, slog.Level) bool { return true }

func (h queuedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return queuedHandler{h.queue, func() slog.Handler { return h.target().WithAttrs(attrs) }}
}

func (h queuedHandler) WithGroup(name string) slog.Handler {
	return queuedHandler{h.queue, func() slog.Handler { return h.target().WithGroup(name) }}
}

func (h queuedHandler) Handle(_ context.Context, record slog.Record) error {
	q, record := h.queue, record.Clone()
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.lines) == logLinesMax {
		q.dropped++
		return nil
	}
	if q.dropped > 0 {
		record.Add("earlier_lines_dropped", q.dropped)
	}
	writing, done := context.WithTimeout(context.Background(), logWaitMax)
	q.latest, q.dropped = writing.Done(), 0
	q.lines = append(q.lines, func() {
		defer done()
		defer func() {
			if value := recover(); value != nil {
				fmt.Fprintf(os.Stderr, "leasehold: Config.Logger has panicked at the line %q: %v\n", record.Message, value)
			}
		}()
		if target := h.target(); target.Enabled(context.Background(), record.Level) {
			_ = target.Handle(context.Background(), record) // slog.Logger also ignores this error.
		}
	})
	if !q.isWriting {
		q.isWriting = true
		go q.writeNext()
	}
	return nil
}

// writeNext writes one line. The next line gets a new goroutine, because the logger may end this one.
func (q *logQueue) writeNext() {
	q.mu.Lock()
	write := q.lines[0]
	q.lines[0], q.lines = nil, q.lines[1:]
	q.mu.Unlock()
	defer func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		if q.isWriting = len(q.lines) > 0; q.isWriting {
			go q.writeNext()
		}
	}()
	write()
}

// written returns a channel that is closed when the lines up to now are written, or logWaitMax after the latest. It is
// nil before the first line.
func (q *logQueue) written() <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.latest
}

// flush waits for the lines up to now, because a program often exits as soon as a call has failed.
func (q *logQueue) flush() {
	if written := q.written(); written != nil {
		<-written
	}
}
