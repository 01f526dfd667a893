package leasehold_test

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

func openStore(t *testing.T, addresses ...string) *leasehold.Store {
	store, err := leasehold.NewStore(leasehold.Config{Stores: addresses, Timeout: testTimeout})
	must(t, err)
	t.Cleanup(func() { must(t, store.Close()) })
	return store
}

func errorOf[T any](_ T, err error) error { return err }

func hasValue(t *testing.T, data *leasehold.FencedStore, key, want string) {
	t.Helper()
	entry, err := data.Get(t.Context(), key)
	if must(t, err); string(entry.Value) != want {
		t.Fatalf("%s is %q, want %q", key, entry.Value, want)
	}
}

// startDev starts another cluster with a store, and returns the variables of its clients.
func startDev(t *testing.T, options ...string) map[string]string {
	script := `env | grep ^LEASEHOLD_; echo; read -r _ || true`
	arguments := append([]string{"dev", "--nodes", "1"}, options...)
	dev := exec.Command(binary, append(arguments, "--", "sh", "-c", script)...)
	input, err := dev.StdinPipe()
	must(t, err)
	output, err := dev.StdoutPipe()
	must(t, errors.Join(err, dev.Start()))
	t.Cleanup(func() { must(t, errors.Join(input.Close(), dev.Wait())) })
	variables := map[string]string{}
	for lines := bufio.NewScanner(output); lines.Scan() && lines.Text() != ""; {
		name, value, _ := strings.Cut(lines.Text(), "=")
		variables[name] = value
	}
	return variables
}

func TestAWriteIsAtomicAndChecksVersions(t *testing.T) {
	client, resource := begin(t)
	ctx, data := t.Context(), openStore(t).Fenced(acquire(t, client, resource, leasehold.Options{Slots: 2}))
	create := leasehold.Put("a", []byte("1")).Expecting(0)
	version, err := data.Write(ctx, create)
	must(t, err)
	matches(t, errorOf(data.Write(ctx, leasehold.Put("b", []byte("2")), create)), leasehold.ErrVersionMismatch)
	hasValue(t, data, "b", "")
	if entry, err := openStore(t).Get(ctx, resource+"#0", "a"); err != nil || entry.Version != version {
		t.Fatalf("got %v and %v, want version %d", entry, err, version)
	}
	must(t, errorOf(data.Write(ctx, leasehold.Delete("a").Expecting(version))))
	hasValue(t, data, "a", "")
}

func TestStoreListFetchesAllPages(t *testing.T) {
	client, resource := begin(t)
	data := openStore(t).Fenced(acquire(t, client, resource, leasehold.Options{}))
	var puts []leasehold.Mutation
	for number := range 1_000 {
		puts = append(puts, leasehold.Put(fmt.Sprint("a/", number), nil))
	}
	must(t, errorOf(data.Write(t.Context(), puts...)))
	must(t, errorOf(data.Write(t.Context(), leasehold.Put("a/last", nil), leasehold.Put("b", nil))))
	if entries, err := data.List(t.Context(), "a/"); err != nil || len(entries) != 1_001 {
		t.Fatalf("got %d entries and %v", len(entries), err)
	}
}

func TestAWriteWhoseResponseIsLostIsAppliedOnce(t *testing.T) {
	client, resource := begin(t)
	relay, answer := startRelay(t, os.Getenv("LEASEHOLD_STORE")), `"mark"`
	store, lease := openStore(t, relay.address), acquire(t, client, resource, leasehold.Options{})
	relay.dropResponse.Store(&answer)
	must(t, errorOf(store.Fenced(lease).Append(t.Context(), "log", []byte("a"))))
	if relay.dropResponse.Load() != nil {
		t.Fatal("no answer was lost")
	}

	// This write has its own relay, because a retry of the first may still be in flight.
	relay = startRelay(t, os.Getenv("LEASEHOLD_STORE"))
	relay.dropResponse.Store(&answer)
	passedOn, err := openStore(t, relay.address).FencedBy(lease.Grant())
	must(t, err)
	fails(t, errorOf(passedOn.Append(t.Context(), "log", []byte("b"))), "OUTCOME_UNKNOWN")
	hasValue(t, passedOn, "log", "ab")
}

func TestWriteFailsOverToAReachableStore(t *testing.T) {
	client, resource := begin(t)
	address := os.Getenv("LEASEHOLD_STORE")
	relays := []*relay{startRelay(t, address), startRelay(t, address)}
	data := openStore(t, relays[0].address, relays[1].address).Fenced(acquire(t, client, resource, leasehold.Options{}))
	for _, relay := range relays {
		relay.switchTo("")
		must(t, errorOf(data.Append(t.Context(), "log", []byte("x"))))
		relay.switchTo(address)
	}
	hasValue(t, data, "log", "xx")
}

func TestStoresOfTwoDatabasesAreNeverUsedTogether(t *testing.T) {
	client, resource := begin(t)
	own, other := os.Getenv("LEASEHOLD_STORE"), startDev(t)["LEASEHOLD_STORE"]
	// Retry, because on a busy machine one store can answer too late for the first call to see the conflict.
	waitFor(t, "the conflict", func() bool {
		return reasonOf(errorOf(openStore(t, own, other).Get(t.Context(), resource, "a"))) == "WRONG_DATABASE"
	})

	relays := []*relay{startRelay(t, own), startRelay(t, "")}
	store := openStore(t, relays[0].address, relays[1].address)
	lease := acquire(t, client, resource, leasehold.Options{})
	must(t, errorOf(store.Fenced(lease).Put(t.Context(), "a", nil)))
	relays[0].switchTo(other)
	waitFor(t, "a refusal of the other store", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		_, err := store.Get(ctx, resource, "a")
		if err == nil {
			t.Fatal("the other database has answered")
		}
		return strings.Contains(err.Error(), "database")
	})
	relays[1].switchTo(own)
	if entry, err := store.Get(t.Context(), resource, "a"); err != nil || entry.Token != lease.Token() {
		t.Fatalf("got %v and %v", entry, err)
	}
	// Retry, because on a busy machine a hedged write has an unknown outcome.
	var err error
	waitFor(t, "a definite response", func() bool {
		_, err = openStore(t, other).Fenced(lease).Put(t.Context(), "a", nil)
		return reasonOf(err) != "OUTCOME_UNKNOWN"
	})
	fails(t, err, "WRONG_CLUSTER")
}

func TestGrantFromEnvWritesToAStoreWithTLS(t *testing.T) {
	for name, value := range startDev(t, "--tls") {
		t.Setenv(name, value)
	}
	fails(t, errorOf(leasehold.GrantFromEnv()), "BAD_FIELD", "leasehold lock")
	for line := range strings.SplitSeq(command(t, "lock", "pool", "--slots", "2", "--", "env"), "\n") {
		if name, value, _ := strings.Cut(line, "="); strings.HasPrefix(name, "LEASEHOLD_") {
			t.Setenv(name, value)
		}
	}
	grant, err := leasehold.GrantFromEnv()
	must(t, err)
	want := os.ExpandEnv(`{"fenced_as":"pool#0","token":$LEASEHOLD_TOKEN,"cluster_id":"$LEASEHOLD_CLUSTER_ID",` +
		`"proof":"$LEASEHOLD_PROOF","shared":false}`)
	if text, err := json.Marshal(grant); err != nil || string(text) != want {
		t.Fatalf("got %s and %v, want %s", text, err, want)
	}
	data, err := openStore(t).FencedBy(grant)
	must(t, err)
	must(t, errorOf(data.Put(t.Context(), "a", nil)))

	t.Setenv("LEASEHOLD_RESOURCE", "inner")
	if grant, err := leasehold.GrantFromEnv(); err != nil || grant.FencedAs != "inner" {
		t.Fatalf("got %v and %v", grant, err)
	}
}

func TestAPlainReadUsesTheGrantOfTheEnvironment(t *testing.T) {
	client, store, resource := connect(t, leasehold.Config{}), openStore(t), newResource(t)
	old := acquire(t, client, resource, leasehold.Options{})
	late, err := store.FencedBy(old.Grant())
	must(t, errors.Join(err, errorOf(late.Put(t.Context(), "a", nil)), old.Release(t.Context())))
	for line := range strings.SplitSeq(command(t, "lock", resource, "--", "env"), "\n") {
		if name, value, _ := strings.Cut(line, "="); strings.HasPrefix(name, "LEASEHOLD_") {
			t.Setenv(name, value)
		}
	}
	must(t, errorOf(late.Put(t.Context(), "a", nil)))
	must(t, errorOf(store.List(t.Context(), resource, "")))
	matches(t, errorOf(late.Put(t.Context(), "a", nil)), leasehold.ErrStaleToken)
}

func TestOnceRecordsOnlySuccessfulRunsEvenIfTheLeaseHasEnded(t *testing.T) {
	client, resource := begin(t)
	store := openStore(t)
	for round, result := range []error{errWork, nil, nil} {
		lease := acquire(t, client, resource, leasehold.Options{})
		called, err := store.Fenced(lease).Once(lease.Context(), "today", func(context.Context) error {
			must(t, lease.Release(t.Context()))
			return result
		})
		if err != result || called != (round < 2) {
			t.Fatalf("round %d: got %v and %v", round, called, err)
		}
	}
}

func TestStoreErrorExplainsInvalidInput(t *testing.T) {
	client, resource := begin(t)
	ctx, store, lease := t.Context(), openStore(t), acquire(t, client, resource, leasehold.Options{})
	data := store.Fenced(lease)
	reader := store.Fenced(acquire(t, client, newResource(t), leasehold.Options{Shared: true}))
	hasValue(t, reader, "a", "")
	for word, err := range map[string]error{
		"only reads":  errorOf(reader.Delete(ctx, "a")),
		"key":         errorOf(data.Put(ctx, "", nil)),
		"UTF-8":       errorOf(data.Put(ctx, "\xff", nil)),
		"zero value":  errorOf(data.Write(ctx, leasehold.Mutation{})),
		"Grant.Token": errorOf(store.FencedBy(leasehold.Grant{FencedAs: "a"})),
		"Grant.Proof": errorOf(store.FencedBy(leasehold.Grant{FencedAs: "a", Token: 1, Proof: "?"})),
	} {
		fails(t, err, "BAD_FIELD", word)
	}
	must(t, lease.Release(ctx))
	fails(t, errorOf(data.Put(ctx, "a", nil)), "LEASE_LOST")
	must(t, store.Close())
	matches(t, errorOf(store.List(ctx, resource, "")), leasehold.ErrClosed)
}
