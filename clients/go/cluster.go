package leasehold

import (
	"cmp"
	"context"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The interval between surveys (node discovery rounds). The minimum applies after a fault.
	surveyGapMin = time.Second
	surveyGapMax = time.Minute
	// When most endpoints have answered, a new client waits this long for the others.
	stragglerWait = 200 * time.Millisecond
	// The maximum number of addresses per host name.
	addressesMax = 32
	// How long close waits for a goroutine that is stuck, for example in the read of a credential file.
	closeWaitMax = 500 * time.Millisecond
)

// A cluster knows the nodes that the client may call, and the id of the cluster that they must belong to.
//
// An address does not identify a cluster, because another cluster can reuse it. So the client resolves all names, and
// asks each address for its status. This discovery round is called a survey. Only the first call waits for it.
//
//   - The id comes from the configuration, or else from the configured endpoints. A learned address never changes it.
//   - Endpoints of two clusters are a conflict. It stops new claims, but never renewals or releases.
//   - The client switches to a new cluster only if it has no valid lease, no id is configured, and every endpoint belongs
//     to the new cluster.
//
// A Store uses the same type: its nodes are the stores, and its id is the database id.
type cluster struct {
	service     *service
	ctx         context.Context    // ends when the client is closed
	stop        context.CancelFunc // ends all goroutines and connections
	tasks       counter            // the goroutines and connections
	logger      *slog.Logger
	credentials *credentials
	transport   http.RoundTripper // nil outside tests
	timeout     time.Duration
	isPinned    bool
	// hasResponded says that a server has sent an HTTP response, so the TLS settings were right.
	hasResponded atomic.Bool

	mu          sync.Mutex
	id          string
	isConfirmed bool // whether the endpoints have ever agreed on id
	conflict    *Error
	leases      int // only the valid ones
	names       []*name
	ring        []*node // the nodes in retry order
	preferred   *node   // gets the first attempt of a call
	hintedID    string  // the node id in the latest leader hint
	hedgeAfter  time.Duration
	warnedAt    time.Time

	surveyedAt time.Time
	surveyGap  time.Duration
	unanswered int           // lookups and status calls in flight
	answeredAt time.Time     // when the first cluster id arrived, plus its round trip
	changed    chan struct{} // closed and replaced by update
}

// A name is a host and a port, with the nodes from its last successful DNS lookup.
type name struct {
	address              string
	isLearned            bool // from a node's list of members
	nodes                []*node
	lookups              int       // in flight
	lookupAt, resolvedAt time.Time // the starts of the latest lookup, and of the one that has found the nodes
	failure              *Error    // of the last lookup
}

// A status is the result of the latest Status call to a node.
type status struct {
	clusterID string // empty if the node has not reported a cluster id
	nodeID    string
	members   int
	at        time.Time // when the node reported it
	isSilent  bool
	isPending bool // whether the node's first Status call is still running
	// isAvoided says that the node was slow, or that a call has left it since. No leader hint leads to it.
	isAvoided bool
	failure   *Error
}

// newCluster expects a config with defaults applied. A non-empty id pins the client to that cluster.
func newCluster(service *service, endpoints []string, id string, config Config) (*cluster, error) {
	credentials, err := loadCredentials(config)
	if err != nil {
		return nil, err
	}
	addresses, err := service.addresses(endpoints, config.getenv(service.variable), credentials.tls.Load() != nil)
	if err != nil {
		return nil, err
	}
	c := &cluster{
		service: service, logger: config.Logger, credentials: credentials, timeout: config.Timeout,
		isPinned: id != "", id: id, hedgeAfter: time.Second, changed: make(chan struct{}), transport: config.transport,
	}
	for _, address := range addresses {
		c.names = append(c.names, &name{address: address})
	}
	c.start()
	return c, nil
}

func (c *cluster) start() {
	c.ctx, c.stop = context.WithCancel(context.Background())
	c.spawn(func() { c.credentials.reload(c.ctx, c.logger) })
}

// reopen returns an open copy of closed stores. It keeps their addresses and their id, so its first call needs no survey.
func (c *cluster) reopen() *cluster {
	c.mu.Lock()
	defer c.mu.Unlock()
	next := &cluster{
		service: c.service, logger: c.logger, credentials: c.credentials, timeout: c.timeout, transport: c.transport,
		id: c.id, isConfirmed: c.isConfirmed, hedgeAfter: c.hedgeAfter, surveyedAt: c.surveyedAt, surveyGap: c.surveyGap,
		changed: make(chan struct{}),
	}
	for _, old := range c.names {
		copied := &name{address: old.address}
		for _, n := range old.nodes {
			copied.nodes = append(copied.nodes, &node{cluster: next, name: n.name, address: n.address, status: n.status})
			if n == c.preferred {
				next.preferred = copied.nodes[len(copied.nodes)-1]
			}
		}
		next.names = append(next.names, copied)
	}
	if !next.isConfirmed {
		next.surveyGap = 0
	}
	next.update()
	next.start()
	return next
}

// spawn starts a goroutine that close waits for. The task must return when c.ctx has ended.
func (c *cluster) spawn(task func()) {
	c.tasks.add()
	go func() {
		defer c.tasks.done()
		task()
	}()
}

// close ends all goroutines and connections, and waits for them.
func (c *cluster) close() {
	c.stop()
	c.tasks.wait(closeWaitMax)
}

func (c *cluster) currentID() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id
}

// pick returns the node for an attempt, and the id of the cluster. A first attempt has no previous node. Calls may use
// pick once ready has succeeded.
func (c *cluster) pick(previous *node) (*node, string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.surveyIfDue()
	if previous != nil {
		previous.status.isAvoided = true
	} else if slices.Contains(c.ring, c.preferred) {
		return c.preferred, c.id
	}
	return c.ring[(slices.Index(c.ring, previous)+1)%len(c.ring)], c.id
}

// hasOnly reports whether all nodes that the client may call are among these.
func (c *cluster) hasOnly(nodes []*node) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !slices.ContainsFunc(c.ring, func(n *node) bool { return !slices.Contains(nodes, n) })
}

// prefer makes n the first node to try, because another node was slow or failed. It also schedules an early survey to
// find the leader.
func (c *cluster) prefer(n *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.preferred, c.surveyGap = n, min(c.surveyGap, surveyGapMin)
}

// surveySoon schedules the next survey earlier, because an attempt has failed.
func (c *cluster) surveySoon() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.surveyGap = min(c.surveyGap, surveyGapMin)
}

// surveyNext makes the next attempt start a survey.
func (c *cluster) surveyNext() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.surveyGap = 0
}

// recordCluster records that n belongs to another cluster.
func (c *cluster) recordCluster(n *node, clusterID string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n.status.clusterID != clusterID {
		n.status, c.surveyGap = status{clusterID: clusterID}, 0
		c.update()
	}
}

// addLease counts a lease. It returns false if the client has left the cluster that granted it.
func (c *cluster) addLease(clusterID string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if clusterID != c.id {
		return false
	}
	c.leases++
	return true
}

func (c *cluster) removeLease() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leases--
}

// errClusterLeft ends a call that is only for the cluster that the client has left. No public function returns it.
var errClusterLeft = &Error{Message: "the client has switched to a new cluster"}

// isOutage reports whether an error can end without a change of the client's settings. A conflict is an outage once the
// client has confirmed a cluster, because a restore causes one.
func (c *cluster) isOutage(failure *Error) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return failure.Is(ErrUnavailable) || failure.isConflict() && c.isConfirmed
}

// ready waits until the client knows its cluster. It fails if all addresses belong to other clusters. For a new claim,
// it fails if any endpoint does.
//
// A client with one address has no ids to compare. So ready lets a new claim go out beside the first Status call, and
// sets call.isEarly. Then run calls ready again, before it reads a response.
func (c *cluster) ready(ctx context.Context, call *call, isNewClaim bool) error {
	for began := time.Now(); ; {
		c.mu.Lock()
		isFinal, failure := c.decide(isNewClaim)
		changed := c.changed
		mayStartEarly := isNewClaim && !c.isConfirmed && len(c.names) == 1 && len(c.ring) == 1 && c.ring[0].status.isPending
		c.mu.Unlock()
		if failure != nil && call.waitsOutConflict && c.isOutage(failure) {
			isFinal, failure = false, failure.asOutage()
		}
		switch {
		case failure == nil:
			return nil
		case mayStartEarly && !call.isEarly:
			call.isEarly = true
			return nil
		case isFinal || time.Now().After(call.deadline):
			return failure
		case time.Since(began) > c.timeout:
			c.warn(failure)
		}
		select {
		case <-ctx.Done():
			return interrupted(ctx, failure)
		case <-changed:
		case <-time.After(stragglerWait / 4):
		}
	}
}

// decide confirms a cluster or switches to a new one, if the responses of the endpoints allow it. Otherwise it returns
// the error, and whether the error is permanent. The caller holds c.mu.
func (c *cluster) decide(isNewClaim bool) (isFinal bool, failure *Error) {
	if c.isConfirmed && c.conflict == nil {
		return true, nil
	}
	if time.Since(c.surveyedAt) >= min(c.surveyGap, surveyGapMin) {
		c.surveyAll()
	}
	count := c.countEndpoints()
	if c.conflict == nil {
		return c.confirm(count)
	}
	if count.agreeing == count.all && !c.isPinned && c.leases == 0 {
		c.logger.Warn("leasehold: all endpoints belong to a new "+c.service.group+", so the client switches to it",
			"old", c.id, "new", count.clusterID)
		c.id = count.clusterID
		c.names = slices.DeleteFunc(c.names, func(name *name) bool { return name.isLearned })
		c.update()
		return true, nil
	}
	mayBeOwn := func(n *node) bool { return n.status.clusterID == c.id || n.status.clusterID == "" }
	if !isNewClaim && c.isConfirmed && slices.ContainsFunc(c.ring, mayBeOwn) {
		return true, nil
	}
	if c.service == storeService && count.agreeing+len(count.failures) == count.all {
		return false, join("UNREACHABLE", "not all stores have confirmed the new database", count.failures)
	}
	return c.unanswered == 0 || time.Since(c.surveyedAt) > surveyGapMin/2, c.conflict
}

// confirm chooses the cluster of a new client.
func (c *cluster) confirm(count tally) (isFinal bool, failure *Error) {
	if count.clusterID == "" {
		isRefusal := func(e *Error) bool { return !e.Is(ErrUnavailable) }
		if at := slices.IndexFunc(count.failures, isRefusal); at >= 0 {
			return c.unanswered == 0, count.failures[at]
		}
		return false, join("UNREACHABLE", "no endpoint reported its "+c.service.group, count.failures)
	}
	wait := time.Second
	if count.agreeing*2 > count.all {
		wait = stragglerWait
	}
	// A cluster with far fewer members than there are endpoints may be a single node that was initialised by mistake.
	isTooSmall := c.service == leaseService && !c.isPinned && count.silent*2 > count.all && count.members*2 < count.all
	if isTooSmall || count.silent > 0 && time.Since(c.answeredAt) < min(wait, c.timeout/4) {
		problem := "too few endpoints reported the " + c.service.group + " " + count.clusterID
		return false, join("UNREACHABLE", problem, count.failures)
	}
	c.id, c.isConfirmed = count.clusterID, true
	c.update()
	return true, nil
}

// A tally sums up the statuses of the endpoints. Each address of a host name counts as one endpoint, except
// as in [name.hosts].
type tally struct {
	clusterID             string // the first id reported
	all, agreeing, silent int
	members               int      // the largest member count reported
	failures              []*Error // errors of the endpoints that reported no cluster id
}

func (t *tally) add(status status) {
	t.all++
	t.clusterID, t.members = cmp.Or(t.clusterID, status.clusterID), max(t.members, status.members)
	if status.isSilent {
		t.silent++
	}
	if status.clusterID == "" {
		t.failures = append(t.failures, status.failure)
	} else if status.clusterID == t.clusterID {
		t.agreeing++
	}
}

// hosts returns the nodes that count as endpoints. A name with one IPv4 and one IPv6 address, such as localhost, is one
// host, which may listen on only one of them.
func (m *name) hosts() []*node {
	isIPv6 := func(n *node) bool { return strings.HasPrefix(n.address, "[") }
	if len(m.nodes) == 2 && isIPv6(m.nodes[0]) != isIPv6(m.nodes[1]) {
		for i, n := range m.nodes {
			if n.status.clusterID != "" && m.nodes[1-i].status.clusterID == "" {
				return []*node{n}
			}
		}
	}
	return m.nodes
}

func (c *cluster) countEndpoints() (count tally) {
	for _, name := range c.names {
		switch {
		case name.isLearned:
		case len(name.nodes) > 0:
			for _, n := range name.hosts() {
				count.add(n.status)
			}
		case name.failure != nil:
			count.add(status{failure: name.failure})
		default:
			failure := newError("UNREACHABLE", "the DNS lookup of %s is still running", name.address)
			count.add(status{isSilent: true, failure: failure})
		}
	}
	return count
}

// update recomputes c.ring and the cluster id conflict from the statuses, and wakes the calls that wait in ready. A
// discovered node is in the ring only while it answers, because a firewall may block it. The caller holds c.mu.
func (c *cluster) update() {
	expected := c.id
	c.ring, c.conflict = nil, nil
	for _, name := range c.names {
		for _, n := range name.nodes {
			found := n.status.clusterID
			if name.isLearned {
				isKnown := slices.ContainsFunc(c.ring, func(other *node) bool { return other.address == n.address })
				if found != "" && found == c.id && !isKnown {
					c.ring = append(c.ring, n)
				}
				continue
			}
			c.ring = append(c.ring, n)
			if expected = cmp.Or(expected, found); found != "" && found != expected {
				c.conflict = newError(c.service.conflict, "%s belongs to %s %s, not to %s; check that all endpoints "+
					"belong to one %[2]s", n, c.service.group, found, expected)
				if c.isPinned {
					c.conflict.Message += ", and that the configured cluster id is right"
				}
				c.conflict.Metadata = map[string]string{"address": n.name, "found": found, "expected": expected}
			}
		}
	}
	close(c.changed)
	c.changed = make(chan struct{})
}

// warn logs why a long call makes no progress, at most once a minute.
func (c *cluster) warn(failure *Error) {
	c.mu.Lock()
	isDue := time.Since(c.warnedAt) > time.Minute
	if isDue {
		c.warnedAt = time.Now()
	}
	c.mu.Unlock()
	if isDue {
		c.logger.Warn("leasehold: the "+c.service.group+" is unavailable; retrying",
			"error", failure.Message)
	}
}

// join combines the failures of several nodes into one error.
func join(reason, problem string, failures []*Error) *Error {
	var messages []string
	for _, failure := range failures {
		messages = append(messages, failure.Message)
	}
	return &Error{Reason: reason, Message: problem + ": " + strings.Join(messages, "; ")}
}
