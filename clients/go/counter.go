package leasehold

import (
	"sync"
	"time"
)

// A counter is like a [sync.WaitGroup], but a wait has a timeout, and may begin before an add.
type counter struct {
	mu    sync.Mutex
	count int
	zero  chan struct{} // closed when count next becomes 0; nil if nobody waits
}

func (c *counter) add() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.count++
}

func (c *counter) done() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.count--; c.count == 0 && c.zero != nil {
		close(c.zero)
		c.zero = nil
	}
}

func (c *counter) value() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.count
}

// wait reports whether the count has been 0 within the timeout.
func (c *counter) wait(timeout time.Duration) bool {
	c.mu.Lock()
	if c.count == 0 {
		c.mu.Unlock()
		return true
	}
	if c.zero == nil {
		c.zero = make(chan struct{})
	}
	zero := c.zero
	c.mu.Unlock()
	select {
	case <-zero:
		return true
	case <-time.After(timeout):
		return false
	}
}
