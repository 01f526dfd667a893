package leasehold

import (
	"cmp"
	"maps"
	"slices"
	"sync"
)

// processLeases has the valid leases of all clients, so that a plain read of a store can be fenced.
var processLeases = leaseRegistry{byName: map[string]map[*Lease]struct{}{}}

// A leaseRegistry is an index of leases by [Lease.FencedAs]. Its mutex may be locked while any other is held.
type leaseRegistry struct {
	mu     sync.Mutex
	byName map[string]map[*Lease]struct{}
}

func (r *leaseRegistry) add(l *Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byName[l.fencedAs] == nil {
		r.byName[l.fencedAs] = map[*Lease]struct{}{}
	}
	r.byName[l.fencedAs][l] = struct{}{}
}

func (r *leaseRegistry) remove(l *Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if delete(r.byName[l.fencedAs], l); len(r.byName[l.fencedAs]) == 0 {
		delete(r.byName, l.fencedAs)
	}
}

// grants returns the grant of the newest valid lease with this name, for each cluster.
func (r *leaseRegistry) grants(name string) (grants []Grant) {
	r.mu.Lock()
	leases := slices.Collect(maps.Keys(r.byName[name]))
	r.mu.Unlock()
	slices.SortFunc(leases, func(one, other *Lease) int { return cmp.Compare(other.token, one.token) })
	for _, l := range leases {
		if !slices.ContainsFunc(grants, func(g Grant) bool { return g.ClusterID == l.clusterID }) && l.Remaining() > 0 {
			grants = append(grants, l.Grant())
		}
	}
	return grants
}
