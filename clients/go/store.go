package leasehold

import (
	"cmp"
	"context"
	"sync"
	"time"
)

// A Store is a client of the Leasehold store: a key-value store that refuses stale fencing tokens. Each key belongs to
// a resource. A holder reads and writes through [Store.Fenced]. [Store.Get] and [Store.List] need no
// lease. It is safe for concurrent use.
type Store struct {
	config Config
	queues *writeQueues // for the writes without a sequence number

	open      context.Context // ends with Close
	beginStop context.CancelFunc

	mu     sync.Mutex
	stores *cluster // stopped after Close, except during a call under a lease
	calls  int      // the calls that use stores
}

// An Entry is a key with its value. The zero Entry stands for a key that does not exist.
type Entry struct {
	Key     string
	Value   []byte
	Version uint64 // for [Mutation.Expecting]; 0 if the key does not exist
	Token   uint64 // of the write that last changed the value
}

// NewStore is like [New], for the stores of [Config.Stores]. Call [Store.Close] when it is no longer needed.
func NewStore(config Config) (*Store, error) {
	config, err := config.withDefaults()
	if err != nil {
		return nil, err
	}
	stores, err := newCluster(storeService, config.Stores, "", config)
	if err != nil {
		return nil, err
	}
	s := &Store{config: config, stores: stores, queues: &writeQueues{byName: map[queueName]*writeQueue{}}}
	s.open, s.beginStop = context.WithCancel(context.Background())
	return s, nil
}

// Close ends the connections, and makes calls fail with [ErrClosed]. The handles of [Store.Fenced] still work, because the
// work under a lease may have to save its state. Each of their calls then has its own connection. Close always returns nil.
func (s *Store) Close() error {
	s.beginStop()
	s.addCalls(0)
	s.config.logs.flush()
	return nil
}

// connect returns the stores for one call. After that call, the caller must use addCalls(-1).
func (s *Store) connect() *cluster {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stores.ctx.Err() != nil {
		s.stores = s.stores.reopen()
	}
	s.calls++
	return s.stores
}

// addCalls changes the number of calls, and ends the connections if the store is closed and has no call.
func (s *Store) addCalls(change int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls += change; s.calls == 0 && s.open.Err() != nil {
		s.stores.close()
	}
}

// Get reads a key. A missing key is not an error: its [Entry.Version] is 0.
//
// If this process holds the resource, through any [Client] or through "leasehold lock", the read is fenced like
// [FencedStore.Get]. If the store refuses that token, Get reads without it, and the lease is not affected. Without a
// token, an earlier holder can still change the value after the read.
func (s *Store) Get(ctx context.Context, resource, key string) (Entry, error) {
	deadline := s.deadline()
	return readPlain(s, resource, func(request storeRequest) (Entry, error) { return s.get(ctx, deadline, request, key) })
}

// List reads the keys of a resource that start with prefix, in byte order. It is fenced like [Store.Get]. It reads up to
// 1,000 keys or 3 MiB at a time, so a longer list is not a snapshot.
func (s *Store) List(ctx context.Context, resource, prefix string) ([]Entry, error) {
	deadline := s.deadline()
	return readPlain(s, resource, func(request storeRequest) ([]Entry, error) { return s.list(ctx, deadline, request, prefix) })
}

// readPlain reads with each grant that this process has for the resource, until the store accepts one. If the store
// refuses all, it reads without a token.
func readPlain[T any](s *Store, resource string, read func(storeRequest) (T, error)) (T, error) {
	grants := processLeases.grants(resource)
	if grant, isFound := s.config.inheritedGrant(resource); isFound && len(grants) == 0 {
		grants = append(grants, grant)
	}
	for _, grant := range grants {
		result, err := read(grant.request())
		// The error of an interrupted call is not an *Error.
		if failure, isOwn := err.(*Error); !isOwn || failure.isFault() {
			return result, err
		}
	}
	return read(storeRequest{Resource: resource})
}

// deadline returns the deadline of a call that begins now.
func (s *Store) deadline() time.Time { return time.Now().Add(s.config.Timeout) }

func (s *Store) get(ctx context.Context, deadline time.Time, request storeRequest, key string) (Entry, error) {
	request.Key = key
	response, err := s.send(ctx, &call{method: "Get", deadline: deadline}, request)
	return Entry(response.Entry), err
}

func (s *Store) list(ctx context.Context, deadline time.Time, request storeRequest, prefix string) ([]Entry, error) {
	request.Prefix, request.PageSize = prefix, pageSize
	var entries []Entry
	for {
		page, err := s.send(ctx, &call{method: "List", deadline: deadline}, request)
		if err != nil {
			return nil, err
		}
		for _, entry := range page.Entries {
			entries = append(entries, Entry(entry))
		}
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return entries, nil
		}
		deadline = s.deadline()
	}
}

// send fills in the ids, and runs the call.
func (s *Store) send(ctx context.Context, call *call, request storeRequest) (storeResponse, error) {
	if err := cmp.Or(
		checkText("the resource", request.Resource), checkText("the key", request.Key),
		checkText("the prefix", request.Prefix),
	); err != nil {
		return storeResponse{}, err
	}
	open := s.open
	if request.isUnderLease {
		open = context.Background()
	}
	ctx, unbind := bind(ctx, open)
	defer unbind()
	if ctx.Err() != nil {
		return storeResponse{}, interrupted(ctx, nil)
	}
	request.ClusterID = cmp.Or(request.ClusterID, s.config.ClusterID)
	return s.run(ctx, call, func(databaseID string) any {
		request.DatabaseID = databaseID
		return request
	})
}

// run runs a call, even after Close. request builds the message for one attempt.
func (s *Store) run(ctx context.Context, call *call, request func(databaseID string) any) (storeResponse, error) {
	stores := s.connect()
	defer s.addCalls(-1)
	call.request = func() any { return request(stores.currentID()) }
	answer, err := runWhenReady[storeResponse](ctx, stores, call)
	if err != nil {
		return storeResponse{}, err
	}
	return answer.response, nil
}
