package leasehold

import (
	"cmp"
	"context"
	"time"
)

// A Store is a client of the Leasehold store: a key-value store that refuses stale fencing tokens. Each key belongs to
// a resource. A holder reads and writes through [Store.Fenced]. [Store.Get] and [Store.List] are for clients without a
// lease. It is safe for concurrent use.
type Store struct {
	config Config
	stores *cluster
	queues *writeQueues // for the writes without a sequence number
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
	return &Store{config, stores, &writeQueues{byName: map[queueName]*writeQueue{}}}, nil
}

// Close ends the connections, and makes all calls fail with [ErrClosed]. It always returns nil.
func (s *Store) Close() error {
	s.stores.stop()
	return nil
}

// Get reads a key without a lease. A missing key is not an error: its [Entry.Version] is 0. If a write depends on
// the value, use [FencedStore.Get], because an earlier holder can still change the value after this read.
func (s *Store) Get(ctx context.Context, resource, key string) (Entry, error) {
	return s.get(ctx, storeRequest{Resource: resource}, key)
}

// List reads the keys of a resource that start with prefix, in byte order, without a lease. It reads up to 1,000 keys
// or 3 MiB at a time, so a longer list is not a snapshot. If a write depends on the result, use [FencedStore.List].
func (s *Store) List(ctx context.Context, resource, prefix string) ([]Entry, error) {
	return s.list(ctx, storeRequest{Resource: resource}, prefix)
}

func (s *Store) get(ctx context.Context, request storeRequest, key string) (Entry, error) {
	request.Key = key
	response, err := s.send(ctx, &call{method: "Get"}, request)
	return Entry(response.Entry), err
}

func (s *Store) list(ctx context.Context, request storeRequest, prefix string) ([]Entry, error) {
	request.Prefix, request.PageSize = prefix, pageSize
	var entries []Entry
	for {
		page, err := s.send(ctx, &call{method: "List"}, request)
		if err != nil {
			return nil, err
		}
		for _, entry := range page.Entries {
			entries = append(entries, Entry(entry))
		}
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return entries, nil
		}
	}
}

// send fills in the ids, and the deadline if the call has none. Then it runs the call.
func (s *Store) send(ctx context.Context, call *call, request storeRequest) (storeResponse, error) {
	if err := cmp.Or(
		checkText("the resource", request.Resource), checkText("the key", request.Key),
		checkText("the prefix", request.Prefix),
	); err != nil {
		return storeResponse{}, err
	}
	ctx, unbind := bind(ctx, s.stores.ctx)
	defer unbind()
	request.ClusterID = cmp.Or(request.ClusterID, s.config.ClusterID)
	if call.deadline.IsZero() {
		call.deadline = time.Now().Add(s.config.Timeout)
	}
	call.request = func() any {
		request.DatabaseID = s.stores.currentID()
		return request
	}
	answer, err := runWhenReady[storeResponse](ctx, s.stores, call)
	if err != nil {
		return storeResponse{}, err
	}
	return answer.response, nil
}
