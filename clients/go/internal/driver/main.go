// Command driver lets the suite in tests/conformance use the library. The README there describes the protocol.
package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"regexp"
	"strconv"
	"sync"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/internal/clock"
)

type request struct {
	ID, Of, Slots, Size         int
	Op, Resource, Note, Prefix  string
	Worker, Work, Call          string
	Mutation, Key, Value        string
	Handle                      int
	AtMost                      int `json:"at_most"`
	Resources, Keys             []string
	Shared                      bool
	TTL, Wait, Notice, Duration time.Duration // in milliseconds
	LockDelay                   time.Duration `json:"lock_delay"`
	MaxHold                     time.Duration `json:"max_hold"`
	StopTimeout                 time.Duration `json:"stop_timeout"`
	HoldAtLeast                 time.Duration `json:"hold_at_least"`
}

type object = map[string]any

var (
	client  *leasehold.Client
	leases  sync.Map // *leasehold.Lease by the id of its acquire
	sets    sync.Map // *leasehold.LeaseSet by the id of its acquire_all
	handles sync.Map // *leasehold.FencedStore by the id of its acquire and its number
	writing sync.Mutex
)

var sharedStore = sync.OnceValue(func() *leasehold.Store {
	store, err := leasehold.NewStore(config())
	if err != nil {
		log.Fatal(err)
	}
	return store
})

func config() leasehold.Config {
	timeout, err := strconv.Atoi(cmp.Or(os.Getenv("DRIVER_TIMEOUT"), "0"))
	if err != nil {
		log.Fatal(err)
	}
	return leasehold.Config{Timeout: time.Duration(timeout) * time.Millisecond}
}

func main() {
	var err error
	if client, err = leasehold.New(config()); err != nil {
		log.Fatal(err)
	}
	if _, isSet := os.LookupEnv("LEASEHOLD_STORE"); isSet {
		sharedStore()
	}
	cancels := map[int]context.CancelFunc{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var r request
		if err := json.Unmarshal(lines.Bytes(), &r); err != nil {
			log.Fatal(err)
		}
		switch r.Op {
		case "acquire":
			var ctx context.Context
			ctx, cancels[r.ID] = context.WithCancel(context.Background())
			go acquire(ctx, r)
		case "shards":
			var ctx context.Context
			ctx, cancels[r.ID] = context.WithCancel(context.Background())
			go runShards(ctx, r)
		case "acquire_all":
			go acquireAll(r)
		case "release_all":
			set, _ := sets.LoadAndDelete(r.Of)
			go func() { answer(r, object{}, set.(*leasehold.LeaseSet).Release(context.Background())) }()
		case "get":
			go func() {
				_, err := client.Get(context.Background(), r.Resource)
				answer(r, object{}, err)
			}()
		case "list":
			go list(r)
		case "cancel":
			cancels[r.Of]()
			answer(r, object{}, nil)
		case "forget":
			delete(cancels, r.Of)
			leases.Delete(r.Of)
			answer(r, object{}, nil)
		case "observe":
			answer(r, object{}, nil)
			go observe(r)
		case "suspend":
			clock.Suspend(r.Duration * time.Millisecond)
			answer(r, object{}, nil)
		case "stats":
			answer(r, stats(), nil)
		case "close":
			go func() { answer(r, object{}, client.Close()) }()
		case "read":
			go read(r)
		case "put_inherited":
			go func() { answer(r, object{}, putInherited(r)) }()
		case "kit":
			go func() { answer(r, useKit(r), nil) }()
		case "nest":
			go nest(r)
		default:
			go useLease(r)
		}
	}
}

func (r request) options() leasehold.Options {
	options := leasehold.Options{
		TTL: r.TTL * time.Millisecond, Wait: r.Wait * time.Millisecond, LockDelay: r.LockDelay * time.Millisecond,
		Notice: r.Notice * time.Millisecond, MaxHold: r.MaxHold * time.Millisecond,
		HoldAtLeast: r.HoldAtLeast * time.Millisecond, Shared: r.Shared, Slots: r.Slots, Note: r.Note,
	}
	if r.Wait < 0 {
		options.Wait = leasehold.Forever
	}
	return options
}

func acquire(ctx context.Context, r request) {
	lease, err := client.Acquire(ctx, r.Resource, r.options())
	if err != nil {
		answer(r, nil, err)
		return
	}
	leases.Store(r.ID, lease)
	fields := object{
		"token": strconv.FormatUint(lease.Token(), 10), "fenced_as": lease.FencedAs(), "slot": nil,
		"remaining": lease.Remaining().Milliseconds(),
	}
	if slot, ok := lease.Slot(); ok {
		fields["slot"] = slot
	}
	// Both calls read the clock. Make them before responding, so that they cannot mask a missing timer in the library.
	notice, lost := lease.Context().Done(), lease.Lost()
	answer(r, fields, nil)
	<-notice
	write(object{"event": "notice", "of": r.ID, "remaining": lease.Remaining().Milliseconds()})
	<-lost
	write(object{"event": "lost", "of": r.ID})
}

func acquireAll(r request) {
	set, err := client.AcquireAll(context.Background(), r.Resources, r.options())
	if err != nil {
		answer(r, nil, err)
		return
	}
	sets.Store(r.ID, set)
	var tokens []string
	for _, lease := range set.Leases() {
		tokens = append(tokens, strconv.FormatUint(lease.Token(), 10))
	}
	answer(r, object{"tokens": tokens}, nil)
}

func nest(r request) {
	options := r.options()
	answer(r, object{}, client.Do(context.Background(), r.Resource, options, func(ctx context.Context, _ *leasehold.Lease) error {
		options.Wait = leasehold.Forever
		return client.Do(ctx, r.Resource, options, func(context.Context, *leasehold.Lease) error { return nil })
	}))
}

func read(r request) {
	entry, err := sharedStore().Get(context.Background(), r.Resource, r.Key)
	fields := object{"value": nil}
	if entry.Version != 0 {
		fields["value"] = string(entry.Value)
	}
	answer(r, fields, err)
}

func putInherited(r request) error {
	grant, err := leasehold.GrantFromEnv()
	if err != nil {
		return err
	}
	data, err := sharedStore().FencedBy(grant)
	if err != nil {
		return err
	}
	_, err = data.Put(context.Background(), r.Key, []byte(r.Value))
	return err
}

func list(r request) {
	resources, err := client.List(context.Background(), r.Prefix)
	names := []string{}
	for _, resource := range resources {
		names = append(names, resource.Resource)
	}
	answer(r, object{"resources": names}, err)
}

func stats() object {
	s := client.Stats()
	fields := object{
		"held": s.Held, "waiting": s.Waiting, "grants": s.Grants, "losses": s.Losses, "failed_renewals": s.FailedRenewals,
		"wait_time": s.WaitTime.Milliseconds(), "min_remaining": nil, "running_shards": s.RunningShards,
		"idle_shards": s.IdleShards, "unowned_shards": s.UnownedShards, "ready_workers": s.ReadyWorkers,
	}
	if s.Held > 0 {
		fields["min_remaining"] = s.MinRemaining.Milliseconds()
	}
	return fields
}

func useLease(r request) {
	found, _ := leases.Load(r.Of)
	switch lease, ctx := found.(*leasehold.Lease), context.Background(); r.Op {
	case "check":
		err := lease.Check()
		answer(r, object{"remaining": lease.Remaining().Milliseconds()}, err)
	case "should_stop":
		answer(r, object{"should_stop": lease.Context().Err() != nil}, nil)
	case "increment":
		value, err := increment(ctx, lease)
		answer(r, object{"value": value}, err)
	case "store":
		size, err := useStore(ctx, sharedStore().Fenced(lease), r)
		answer(r, object{"size": size}, err)
	case "write":
		answer(r, object{}, writeUnderGrant(ctx, lease, r))
	case "release":
		answer(r, object{}, lease.Release(ctx))
	case "abandon":
		answer(r, object{}, lease.Abandon(ctx))
	case "set_note":
		answer(r, object{}, lease.SetNote(ctx, r.Note))
	default:
		log.Fatalf("unknown op %q", r.Op)
	}
}

func increment(ctx context.Context, lease *leasehold.Lease) (int, error) {
	data := sharedStore().Fenced(lease)
	entry, err := data.Get(ctx, "counter")
	if err != nil {
		return 0, err
	}
	value, err := strconv.Atoi(cmp.Or(string(entry.Value), "0"))
	if err != nil {
		return 0, err
	}
	_, err = data.Put(ctx, "counter", []byte(strconv.Itoa(value+1)))
	return value + 1, err
}

func writeUnderGrant(ctx context.Context, lease *leasehold.Lease, r request) error {
	fresh, err := sharedStore().FencedBy(lease.Grant())
	if err != nil {
		return err
	}
	data, _ := handles.LoadOrStore([2]int{r.Of, r.Handle}, fresh)
	_, err = data.(*leasehold.FencedStore).Write(ctx, mutation(r.Mutation, r.Key, []byte(r.Value)))
	return err
}

func mutation(kind, key string, value []byte) leasehold.Mutation {
	switch kind {
	case "put":
		return leasehold.Put(key, value)
	case "append":
		return leasehold.Append(key, value)
	}
	return leasehold.Delete(key)
}

func useStore(ctx context.Context, data *leasehold.FencedStore, r request) (size int, err error) {
	switch r.Call {
	case "get":
		entry, err := data.Get(ctx, r.Keys[0])
		return len(entry.Value), err
	case "list":
		entries, err := data.List(ctx, r.Keys[0])
		return len(entries), err
	case "once":
		_, err = data.Once(ctx, r.Keys[0], func(context.Context) error { size++; return nil })
		return size, err
	}
	var mutations []leasehold.Mutation
	for _, key := range r.Keys {
		mutations = append(mutations, mutation(r.Call, key, bytes.Repeat([]byte("x"), r.Size)))
	}
	_, err = data.Write(ctx, mutations...)
	return 0, err
}

func observe(r request) {
	for holder, err := range client.Observe(context.Background(), r.Resource) {
		if errors.Is(err, leasehold.ErrUnavailable) {
			write(object{"event": "unavailable", "of": r.ID, "message": err.Error()})
			continue
		} else if err != nil {
			event := describe(err)
			event["event"], event["of"] = "failed", r.ID
			write(event)
			return
		}
		event := object{"event": "leader", "of": r.ID, "token": nil, "note": nil}
		if holder != nil {
			event["token"], event["note"] = strconv.FormatUint(holder.Token, 10), holder.Note
		}
		write(event)
	}
}

func answer(r request, fields object, err error) {
	if err != nil {
		fields = describe(err)
	}
	fields["id"] = r.ID
	write(fields)
}

var keepsItsName = regexp.MustCompile(`^(OTHER_CLUSTER|WRONG_DATABASE|QUEUE_FULL|TOO_MANY_.*)$`)

func describe(err error) object {
	var details *leasehold.Error
	switch {
	case errors.Is(err, leasehold.ErrLost):
		return object{"error": "LOST", "message": err.Error()}
	case errors.Is(err, context.Canceled):
		return object{"error": "CANCELLED", "message": err.Error()}
	case !errors.As(err, &details):
		log.Fatalf("unknown error kind: %v", err)
	case errors.Is(err, leasehold.ErrUnavailable) && !keepsItsName.MatchString(details.Reason):
		return object{"error": "UNAVAILABLE", "message": err.Error()}
	}
	return object{"error": details.Reason, "message": err.Error()}
}

func write(message object) {
	writing.Lock()
	defer writing.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(message); err != nil {
		log.Fatal(err)
	}
}
