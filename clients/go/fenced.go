package leasehold

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
)

// A Mutation is a change of one key, for [FencedStore.Write]. A key has 1 to 1,024 bytes of UTF-8, and a value at most
// 1 MiB.
type Mutation struct {
	operation string
	key       string
	value     []byte
	expected  *uint64
}

// Put returns a mutation that sets a value.
func Put(key string, value []byte) Mutation {
	return Mutation{operation: "put", key: key, value: value}
}

// Delete returns a mutation that removes a key. A missing key is not an error.
func Delete(key string) Mutation { return Mutation{operation: "delete", key: key} }

// Append returns a mutation that adds bytes to the end of a value, and creates a missing key.
func Append(key string, value []byte) Mutation {
	return Mutation{operation: "append", key: key, value: value}
}

// Expecting returns the mutation with a condition: the key must have this [Entry.Version], or must not exist if version
// is 0. Otherwise the whole write fails with [ErrVersionMismatch].
func (m Mutation) Expecting(version uint64) Mutation {
	m.expected = &version
	return m
}

// toWire copies the value, because an attempt can outlive its call.
func (m Mutation) toWire() (wireMutation, error) {
	message, change := wireMutation{ExpectedVersion: m.expected}, &wireChange{m.key, bytes.Clone(m.value)}
	switch m.operation {
	case "put":
		message.Put = change
	case "delete":
		message.Delete = change
	case "append":
		message.Append = change
	default:
		return message, badField("a mutation", "the zero value", "the result of leasehold.Put, Delete or Append")
	}
	return message, checkText("the key", m.key)
}

// A FencedStore reads and writes the keys of one resource, and sends a fencing token with each request. Once the store
// has seen a larger token, each call fails with [ErrStaleToken]. Each slot has its own keys, and a shared lease allows
// only reads. It is safe for concurrent use.
type FencedStore struct {
	store *Store
	lease *Lease       // nil for a grant from another process
	grant func() Grant // a function, because a renewal can return a new proof
	// unnumbered sends the writes under a grant from another process, and the records of Once.
	unnumbered unnumberedWrites
}

// Fenced returns the handle for the keys of a lease. It works after a stop notice, and fails with [ErrLost] once the
// lease is over. The client numbers the writes of a lease, so they keep their order, and a retry is never applied twice.
//
// If the store refuses the token, the lease is lost, and the client stops renewing it. The resource stays reserved until
// the application ends the lease or its validity runs out, because other goroutines may still work.
func (s *Store) Fenced(lease *Lease) *FencedStore {
	return &FencedStore{store: s, lease: lease, grant: lease.Grant}
}

// FencedBy returns the handle for a token from another process. Its writes have no sequence numbers, because other
// processes may use the same token. So the client retries a write only if it was definitely not applied. It sends
// one write of a grant at a time. Keep the handle, because its first write can take a second round trip to learn the
// resource's revision.
//
// A write is sent again if another writer has changed its keys meanwhile. If that goes on for [Config.Timeout], the
// write fails with the reason CONCURRENT_WRITE.
//
// An error has the reason BAD_FIELD.
func (s *Store) FencedBy(grant Grant) (*FencedStore, error) {
	switch _, err := hex.DecodeString(grant.Proof); {
	case grant.FencedAs == "":
		return nil, badField("Grant.FencedAs", "empty", "the name of a resource or slot, as Lease.Grant sets it")
	case grant.Token == 0:
		return nil, badField("Grant.Token", 0, "1 or more, as Lease.Grant sets it")
	case err != nil:
		return nil, badField("Grant.Proof", "not hex", "nothing, or hex digits, as Lease.Grant sets them")
	}
	grant.ClusterID = trim(grant.ClusterID)
	if err := cmp.Or(checkText("Grant.FencedAs", grant.FencedAs), checkText("Grant.ClusterID", grant.ClusterID)); err != nil {
		return nil, err
	}
	return &FencedStore{store: s, grant: func() Grant { return grant }}, nil
}

// Get reads a key, and makes the store refuse smaller tokens from now on. So no earlier holder can change the value after
// the read, which makes read-modify-write safe. Unlike [Store.Get], it fails if the store refuses the token.
func (f *FencedStore) Get(ctx context.Context, key string) (Entry, error) {
	if err := f.check(); err != nil {
		return Entry{}, err
	}
	entry, err := f.store.get(ctx, f.store.deadline(), f.request(), key)
	f.reportLoss(err)
	f.unnumbered.observe(entry.Version)
	return entry, err
}

// List is like [Store.List], with the protection of [FencedStore.Get].
func (f *FencedStore) List(ctx context.Context, prefix string) ([]Entry, error) {
	if err := f.check(); err != nil {
		return nil, err
	}
	entries, err := f.store.list(ctx, f.store.deadline(), f.request(), prefix)
	f.reportLoss(err)
	for _, entry := range entries {
		f.unnumbered.observe(entry.Version)
	}
	return entries, err
}

// Put is [FencedStore.Write] with one [Put].
func (f *FencedStore) Put(ctx context.Context, key string, value []byte) (version uint64, err error) {
	return f.Write(ctx, Put(key, value))
}

// Delete is [FencedStore.Write] with one [Delete].
func (f *FencedStore) Delete(ctx context.Context, key string) (version uint64, err error) {
	return f.Write(ctx, Delete(key))
}

// Append is [FencedStore.Write] with one [Append].
func (f *FencedStore) Append(ctx context.Context, key string, value []byte) (version uint64, err error) {
	return f.Write(ctx, Append(key, value))
}

// Write applies up to 1,000 mutations atomically, and returns the new version of the changed keys. Without mutations,
// it only makes the store refuse smaller tokens.
//
// Concurrent writes under this process's own lease share requests and fsyncs, and each has its own result. If the
// response to several writes is lost, the outcome of all but the last can stay unknown. Write one at a time to avoid that.
//
// After [ErrUnavailable], [ErrClosed] or the error of ctx, the write may have been applied, or may still be. But it
// never undoes a later write. After every other error, the data is unchanged.
func (f *FencedStore) Write(ctx context.Context, mutations ...Mutation) (version uint64, err error) {
	request, err := f.writeRequest(mutations...)
	if err != nil {
		return 0, err
	}
	if f.lease != nil {
		return f.lease.writer.write(ctx, f, request)
	}
	write := &call{method: "Write"}
	write.mayRetry = func() bool { return write.unsettled == 0 }
	return f.sendUnnumbered(ctx, write, request)
}

// Once calls work, unless the store has recorded this run as done. It reports whether it has called work. The argument
// run identifies one run of the job, for example by its date. The record is the key "once/" followed by run.
//
// Work that fails is not recorded. If the process dies between the work and the record, the next holder does the work
// again. So work must return an error if it stops early.
func (f *FencedStore) Once(ctx context.Context, run string, work func(context.Context) error) (called bool, err error) {
	key := "once/" + run
	record, err := f.writeRequest(Put(key, []byte("done")))
	if err != nil {
		return false, err
	}
	if entry, err := f.Get(ctx, key); err != nil || entry.Version != 0 {
		return false, err
	}
	if err := f.check(); err != nil {
		return false, err
	}
	if err := work(ctx); err != nil {
		return true, err
	}
	// The record is sent even after the lease is lost, because the store accepts it until the next holder has read the
	// key. It needs no sequence number, because the write is idempotent.
	record.Proof = f.request().Proof
	_, err = f.sendUnnumbered(context.WithoutCancel(ctx), &call{method: "Write"}, record)
	return true, err
}

// check fails early if the lease is lost. It is not needed for safety, because the store checks the token.
func (f *FencedStore) check() error {
	if f.lease == nil {
		return nil
	}
	return f.lease.Check()
}

// reportLoss marks the lease as lost if err is the store's refusal of its token.
func (f *FencedStore) reportLoss(err error) {
	// An interrupted call is not an *Error. It can wrap the refusal of another lease, as the cause of its context.
	if refusal, isOwn := err.(*Error); isOwn && refusal.Is(ErrStaleToken) && f.lease != nil {
		f.lease.loseToken(refusal)
	}
}

func (f *FencedStore) request() storeRequest {
	request := f.grant().request()
	request.isUnderLease = f.lease != nil
	return request
}

func (f *FencedStore) writeRequest(mutations ...Mutation) (storeRequest, error) {
	request := f.request()
	if f.grant().Shared {
		return request, badField("the lease", "shared",
			"an exclusive lease or a slot, because a shared lease allows only reads")
	}
	for _, mutation := range mutations {
		message, err := mutation.toWire()
		if err != nil {
			return request, err
		}
		request.Mutations = append(request.Mutations, message)
	}
	return request, nil
}

func (f *FencedStore) sendUnnumbered(ctx context.Context, write *call, request storeRequest) (uint64, error) {
	response, err := f.unnumbered.send(ctx, f.store, write, request)
	return f.outcome(write.unsettled, response.Revision, err)
}

// outcome returns the result of a write, of which unsettled attempts may have been applied. It returns a refusal only if
// the data is unchanged.
func (f *FencedStore) outcome(unsettled int, revision uint64, err error) (uint64, error) {
	f.reportLoss(err)
	f.unnumbered.observe(revision)
	switch failure, isOwn := err.(*Error); {
	case !isOwn || failure.Is(ErrClosed) || failure.consumesSequence():
	case unsettled > 0 && failure.isUnsettled:
		// The error keeps its reason, and matches ErrUnavailable, because callers recognise an unknown outcome by that.
		err = failure.asOutage()
	case unsettled > 0 && !failure.Is(ErrUnavailable):
		err = newError("OUTCOME_UNKNOWN", "a write got no response, and its retry was refused: %s", failure.Message)
	case unsettled == 0 && failure.isFault():
		err = cmp.Or(f.check(), err)
	}
	return revision, err
}
