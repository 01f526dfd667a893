package leasehold

import (
	"cmp"
	"context"
	"net"
	"slices"
	"time"
)

const (
	// A survey starts another DNS lookup if the last one has hung for this long, because the name may have moved.
	lookupHedge   = 2 * time.Second
	lookupTimeout = 30 * time.Second
)

// surveyAll starts a survey in the background. The caller holds c.mu.
func (c *cluster) surveyAll() {
	c.surveyedAt, c.surveyGap = time.Now(), surveyGapMax
	for _, name := range c.names {
		c.survey(name)
	}
}

// surveyIfDue starts a survey if the last one is older than c.surveyGap. The caller holds c.mu.
func (c *cluster) surveyIfDue() {
	if time.Since(c.surveyedAt) >= c.surveyGap {
		c.surveyAll()
	}
}

// survey resolves a name again, and queries its cached nodes without waiting for DNS. The caller holds c.mu.
func (c *cluster) survey(name *name) {
	for _, n := range name.nodes {
		c.unanswered++
		c.spawn(func() { c.ask(name, n) })
	}
	if began := time.Now(); name.lookups == 0 || began.Sub(name.lookupAt) >= lookupHedge {
		name.lookups, name.lookupAt = name.lookups+1, began
		c.unanswered++
		c.spawn(func() { c.lookUp(name, began) })
	}
}

// lookUp resolves a name, and queries any new nodes. On failure, it keeps the old nodes.
func (c *cluster) lookUp(name *name, began time.Time) {
	host, port, _ := net.SplitHostPort(name.address) // isAddress has validated the address.
	ctx, cancel := context.WithTimeout(c.ctx, lookupTimeout)
	defer cancel()
	ips, err := net.DefaultResolver.LookupHost(ctx, host)

	c.mu.Lock()
	defer c.mu.Unlock()
	defer c.update()
	c.unanswered--
	if name.lookups--; began.Before(name.resolvedAt) {
		return
	}
	if err != nil || len(ips) == 0 {
		name.failure = newError("UNREACHABLE", "%s has no IP address: %v", host, err)
		return
	}
	slices.Sort(ips) // Name servers rotate their responses, but retries need a stable order.
	old := name.nodes
	name.nodes, name.resolvedAt = nil, began
	for _, ip := range ips[:min(len(ips), addressesMax)] {
		n := &node{cluster: c, name: name.address, address: net.JoinHostPort(ip, port)}
		if at := slices.IndexFunc(old, func(other *node) bool { return other.address == n.address }); at >= 0 {
			n = old[at]
		} else {
			n.status = status{isSilent: true, isPending: true, failure: newError("UNREACHABLE", "%s does not respond", n)}
			c.unanswered++
			c.spawn(func() { c.ask(name, n) })
		}
		name.nodes = append(name.nodes, n)
	}
}

// ask records the status of a node. It prefers the leader, because other nodes must forward each request to it.
func (c *cluster) ask(name *name, n *node) {
	began, link := time.Now(), n.link(callLane)
	c.mu.Lock()
	n.askedAt = cmp.Or(n.askedAt, began)
	c.mu.Unlock()
	silence := time.AfterFunc(surveyGapMin/2, func() { link.timedOut(surveyGapMin / 2) })
	answer, failure := c.status(link)
	silence.Stop()
	took := time.Since(began)
	switch {
	case failure != nil && failure.Reason == "NOT_ALLOWED":
		// Replace the node's message, because it asks for "inspect" on all resources. Any permission is enough for Status.
		principal := failure.Metadata["principal"]
		failure = newError("NOT_ALLOWED", "%s has no permissions; a rule in the access file of %s must give it one, "+
			"such as \"hold\" for its resources", quoteName(principal), n)
		failure.Metadata = map[string]string{"principal": principal}
	case failure != nil:
	case answer.Role == "NODE_ROLE_REMOVED":
		failure = newError("NODE_REMOVED", "%s was removed from its cluster; update the endpoints", n)
	case answer.ClusterID == "":
		failure = newError("NO_LEADER", "%s does not belong to a cluster yet; run `leasehold cluster init`", n)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	defer c.update()
	c.unanswered--
	n.askedAt = time.Time{}
	if failure != nil {
		if took <= time.Since(n.status.at) { // A later survey may have got a response.
			n.status = status{isSilent: took >= time.Second, failure: failure}
		}
		return
	}
	n.status = status{
		clusterID: answer.ClusterID, nodeID: answer.NodeID, members: len(answer.Members), at: time.Now(),
		isAvoided: took >= c.hedgeAfter,
	}
	if c.answeredAt.IsZero() {
		c.answeredAt = time.Now().Add(min(took, c.timeout/4))
	}
	if answer.ClusterID == c.id || c.id == "" && !name.isLearned {
		isLeader := answer.Role == "NODE_ROLE_LEADER"
		if c.preferred == nil || isLeader && !n.status.isAvoided {
			c.preferred = n
		}
		c.learn(answer, isLeader)
	}
}

// followHint prefers the leader that a follower has named on this link, unless the client has had trouble with that node.
// Then, or if the node is unknown, a survey decides. Only a new hint causes one, because a firewall can hide the leader
// for good.
func (l *link) followHint() {
	leaderID, c := l.hint.Swap(nil), l.node.cluster
	if leaderID == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	isNew := c.hintedID != *leaderID
	c.hintedID = *leaderID
	at := slices.IndexFunc(c.ring, func(n *node) bool {
		return n != l.node && n.status.nodeID == *leaderID && n.status.clusterID == c.id && !n.status.isAvoided && !n.isOverdue()
	})
	if at >= 0 {
		c.preferred = c.ring[at]
	} else if isNew {
		c.surveyGap = min(c.surveyGap, surveyGapMin)
		c.surveyIfDue()
	}
}

// isHealthy reports whether the latest Status call to the node has succeeded, and no later one is overdue.
func (n *node) isHealthy() bool {
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	return n.status.failure == nil && !n.isOverdue()
}

// isOverdue reports whether a Status call still lacks its response after surveyGapMin. The caller holds cluster.mu.
func (n *node) isOverdue() bool {
	return !n.askedAt.IsZero() && time.Since(n.askedAt) >= surveyGapMin
}

// status makes one Status call. For a store, ClusterID is the id of its database.
func (c *cluster) status(l *link) (answer statusResponse, failure *Error) {
	if c.service == leaseService {
		failure = l.post(c.ctx, statusMethod, "", connectTimeout, 0, struct{}{}, &answer)
		return answer, failure
	}
	request := map[string]bool{"onlyDatabaseId": true}
	var store struct{ DatabaseID string }
	failure = l.post(c.ctx, c.service.path+"Status", "", connectTimeout, 0, request, &store)
	return statusResponse{ClusterID: cmp.Or(store.DatabaseID, "0")}, failure
}

// learn adds the members that a node has listed. Only the leader's list removes members, because the list of another
// node may be stale. The caller holds c.mu.
func (c *cluster) learn(answer statusResponse, isLeader bool) {
	listed := map[string]bool{}
	for _, member := range answer.Members {
		address := member.ClientAddress
		listed[address] = true
		isKnown := slices.ContainsFunc(c.names, func(name *name) bool { return name.address == address })
		if !isKnown && isAddress(address) {
			learned := &name{address: address, isLearned: true}
			c.names = append(c.names, learned)
			c.survey(learned)
		}
	}
	if isLeader {
		c.names = slices.DeleteFunc(c.names, func(name *name) bool { return name.isLearned && !listed[name.address] })
	}
}
