package leasehold_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// A fakeDatabase is a driver of database/sql with scripted responses. tests/system/postgresql has the real drivers.
type fakeDatabase struct {
	driver.Conn
	driver.Tx
	driver.Connector
	failure      error  // of the fence
	abortFailure error  // replaces the database's usual error
	prefixes     string // if set, a prune is due
	onFence      func() // called while the fence waits
	onQuery      func() // called when the library reads the prefixes

	queries      []string
	steps        []string // "fence", "prune" or "abort" for each statement
	arguments    []string
	isRolledBack bool
}

func (d *fakeDatabase) Connect(context.Context) (driver.Conn, error) { return d, nil }
func (d *fakeDatabase) Begin() (driver.Tx, error)                    { return d, nil }
func (d *fakeDatabase) Close() error                                 { return nil }

func (d *fakeDatabase) Rollback() error {
	d.isRolledBack = true
	return nil
}

// run is a StatementRunner.
func (d *fakeDatabase) run(ctx context.Context, query, argument string, result *string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	step := regexp.MustCompile(`leasehold\.(fence|prune|abort)_`).FindStringSubmatch(query)[1]
	d.queries = append(d.queries, query)
	d.steps = append(d.steps, step)
	d.arguments = append(d.arguments, argument)
	switch step {
	case "abort":
		return cmp.Or[error](d.abortFailure, &sqlError{"LH009", argument})
	case "fence":
		if d.onFence != nil {
			d.onFence()
		}
		*result = cmp.Or(d.prefixes, "[]")
		return d.failure
	}
	return nil
}

func (d *fakeDatabase) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return driver.RowsAffected(min(len(d.prefixes), 1)), d.run(ctx, query, args[0].Value.(string), new(string))
}

func (d *fakeDatabase) expectSteps(t *testing.T, steps ...string) {
	t.Helper()
	if !slices.Equal(d.steps, steps) {
		t.Errorf("the database has got %q, want %q", d.steps, steps)
	}
}

func (d *fakeDatabase) QueryContext(context.Context, string, []driver.NamedValue) (driver.Rows, error) {
	return prefixRows{d}, nil
}

type prefixRows struct{ database *fakeDatabase }

func (r prefixRows) Columns() []string { return []string{"prefixes"} }

func (r prefixRows) Next(row []driver.Value) error {
	if r.database.prefixes == "" {
		return io.EOF
	}
	row[0], r.database.prefixes = r.database.prefixes, ""
	return nil
}

func (r prefixRows) Close() error {
	if r.database.onQuery != nil {
		r.database.onQuery()
	}
	return nil
}

func (d *fakeDatabase) begin(t *testing.T) *sql.Tx {
	database := sql.OpenDB(d)
	tx, err := database.Begin()
	must(t, err)
	t.Cleanup(func() {
		if !d.isRolledBack {
			must(t, tx.Rollback())
		}
		must(t, database.Close())
	})
	return tx
}

type sqlError struct{ state, message string }

func (e *sqlError) Error() string    { return "ERROR: " + e.message + " (SQLSTATE " + e.state + ")" }
func (e *sqlError) SQLState() string { return e.state }

func loggingTo(log *syncBuffer) *slog.Logger { return slog.New(slog.NewTextHandler(log, nil)) }

func TestAConnectionInAutocommitModeIsNoTransaction(t *testing.T) {
	for _, connection := range []any{&sql.DB{}, &sql.Conn{}} {
		if _, is := connection.(leasehold.Transaction); is {
			t.Errorf("%T is a Transaction", connection)
		}
	}
}

// A wrapperError does not quote its cause.
type wrapperError struct{ cause error }

func (e wrapperError) Error() string { return "the query has failed" }
func (e wrapperError) Unwrap() error { return e.cause }

// fenceable is a lease or a set.
type fenceable interface {
	Fence(context.Context, leasehold.Transaction) error
	FenceFunc(context.Context, leasehold.StatementRunner) error
}

type fenceCall func(context.Context, fenceable, *fakeDatabase) error

// inBothForms runs a test with Fence and with FenceFunc.
func inBothForms(t *testing.T, test func(t *testing.T, fence fenceCall)) {
	t.Run("Fence", func(t *testing.T) {
		test(t, func(ctx context.Context, leases fenceable, d *fakeDatabase) error {
			return leases.Fence(ctx, d.begin(t))
		})
	})
	t.Run("FenceFunc", func(t *testing.T) {
		test(t, func(ctx context.Context, leases fenceable, d *fakeDatabase) error {
			return leases.FenceFunc(ctx, d.run)
		})
	})
}

func TestAFenceSendsTheSameTextForEachLease(t *testing.T) {
	inBothForms(t, func(t *testing.T, fence fenceCall) {
		client, resource := begin(t)
		database := &fakeDatabase{}
		must(t, fence(t.Context(), acquire(t, client, resource, leasehold.Options{}), database))
		must(t, fence(t.Context(), acquire(t, client, resource+"/other", leasehold.Options{}), database))
		database.expectSteps(t, "fence", "fence")
		if database.queries[0] != database.queries[1] {
			t.Errorf("the texts differ: %q", database.queries)
		}
	})
}

func TestOnlyATransactionIsKnownToHaveBegun(t *testing.T) {
	client, resource := begin(t)
	lease, database := acquire(t, client, resource, leasehold.Options{}), &fakeDatabase{}
	must(t, lease.Fence(t.Context(), database.begin(t)))
	must(t, lease.FenceFunc(t.Context(), database.run))
	if !strings.Contains(database.arguments[0], `"has_begun":true`) || strings.Contains(database.arguments[1], "has_begun") {
		t.Errorf("arguments: %q", database.arguments)
	}
}

func TestTheHoldersOfASharedTokenFenceAsDifferentClients(t *testing.T) {
	resource, database := newResource(t), &fakeDatabase{}
	first := acquire(t, connect(t, leasehold.Config{}), resource, leasehold.Options{Shared: true})
	second := acquire(t, connect(t, leasehold.Config{}), resource, leasehold.Options{Shared: true})
	for _, lease := range []*leasehold.Lease{first, first, second} {
		must(t, lease.FenceFunc(t.Context(), database.run))
	}
	if sent := database.arguments; sent[0] != sent[1] || sent[0] == sent[2] || !strings.Contains(sent[0], `"client":"`) {
		t.Errorf("arguments: %q", sent)
	}
}

func TestARejectionLosesOnlyTheLeaseInItsTag(t *testing.T) {
	t.Parallel()
	inBothForms(t, func(t *testing.T, fence fenceCall) {
		for _, rejection := range []struct{ code, reason, key string }{
			{"LH001", "STALE_TOKEN", "mark_token"},
			{"LH003", "BELOW_FLOOR", "floor"},
		} {
			log, resource := &syncBuffer{}, newResource(t)
			client := connect(t, leasehold.Config{Logger: loggingTo(log)})
			names := []string{resource, resource + " [leasehold LH001 token=0 limit=5]"}
			set, err := client.AcquireAll(t.Context(), names, leasehold.Options{})
			must(t, err)
			kept, rejected := set.Leases()[0], set.Leases()[1]
			cause := fmt.Errorf("%s [leasehold %s token=%d limit=11]", rejected.FencedAs(), rejection.code, rejected.Token())
			database := &fakeDatabase{failure: errors.Join(io.EOF, wrapperError{cause})}

			err = fence(t.Context(), set, database)
			fails(t, err, rejection.reason, "the database has refused")
			matches(t, err, leasehold.ErrLost, leasehold.ErrStaleToken, cause)
			want := map[string]string{"resource": names[1], "token": strconv.FormatUint(rejected.Token(), 10), rejection.key: "11"}
			if got := err.(*leasehold.Error).Metadata; !maps.Equal(got, want) {
				t.Errorf("got %v, want %v", got, want)
			}
			must(t, kept.Check())
			matches(t, fence(t.Context(), set, database), leasehold.ErrStaleToken)
			database.expectSteps(t, "fence", "abort", "abort")
			if client.Stats().Losses != 1 || !log.contains(`reason="the database has refused`) {
				t.Errorf("stats: %+v, log: %s", client.Stats(), &log.text)
			}
		}
	})
}

func TestOtherErrorsOfTheDriverAbortTheTransactionAndAreReturnedUnchanged(t *testing.T) {
	inBothForms(t, func(t *testing.T, fence fenceCall) {
		client, resource := begin(t)
		lease := acquire(t, client, resource, leasehold.Options{})
		for _, failure := range []error{
			io.ErrUnexpectedEOF,
			&sqlError{"40001", fmt.Sprintf("token %d of r", lease.Token())},
			&sqlError{"LH001", "[leasehold LH001 token=0 limit=5]"},
		} {
			database := &fakeDatabase{failure: failure}
			if err := fence(t.Context(), lease, database); err != failure {
				t.Errorf("got %v, want %v", err, failure)
			}
			database.expectSteps(t, "fence", "abort")
		}
		must(t, lease.Check())
	})
}

func TestAMissingOrOlderFenceNamesTheRemedy(t *testing.T) {
	client, resource := begin(t)
	lease := acquire(t, client, resource, leasehold.Options{})
	for _, state := range []string{"42883", "3F000", "LH001", "LH003"} {
		database := &fakeDatabase{failure: wrapperError{&sqlError{state, "a message without a tag"}}}
		fails(t, lease.FenceFunc(t.Context(), database.run), "FENCE_NOT_INSTALLED", "install-sql")
	}
	must(t, lease.Check())
}

func TestALeaseThatEndsBeforeOrDuringTheFenceAbortsTheTransaction(t *testing.T) {
	inBothForms(t, func(t *testing.T, fence fenceCall) {
		client, resource := begin(t)
		lease := acquire(t, client, resource, leasehold.Options{})
		during, before := &fakeDatabase{onFence: func() { must(t, lease.Release(t.Context())) }}, &fakeDatabase{}

		matches(t, fence(t.Context(), lease, during), leasehold.ErrLost)
		matches(t, fence(t.Context(), lease, before), leasehold.ErrLost)

		during.expectSteps(t, "fence", "abort")
		before.expectSteps(t, "abort")
		if during.isRolledBack || before.isRolledBack {
			t.Error("the library has rolled back an aborted transaction")
		}
	})
}

func TestACancelledContextAbortsTheTransaction(t *testing.T) {
	inBothForms(t, func(t *testing.T, fence fenceCall) {
		client, resource := begin(t)
		lease, database := acquire(t, client, resource, leasehold.Options{}), &fakeDatabase{}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()

		matches(t, fence(ctx, lease, database), context.Canceled)
		database.expectSteps(t, "abort")
	})
}

func TestFenceRollsBackIfTheDriverCannotSendTheAbort(t *testing.T) {
	client, resource := begin(t)
	busy := errors.New("conn busy")
	database := &fakeDatabase{failure: busy, abortFailure: busy}
	tx := database.begin(t)

	matches(t, acquire(t, client, resource, leasehold.Options{}).Fence(t.Context(), tx), busy)
	matches(t, tx.Commit(), sql.ErrTxDone)
}

func TestAFunctionThatDoesNotScanTheResultFailsTheFence(t *testing.T) {
	log, database := &syncBuffer{}, &fakeDatabase{}
	lease := acquire(t, connect(t, leasehold.Config{Logger: loggingTo(log)}), newResource(t), leasehold.Options{})

	fails(t, lease.FenceFunc(t.Context(), func(ctx context.Context, query, argument string, _ *string) error {
		return database.run(ctx, query, argument, new(string))
	}), "BAD_FIELD", "scan its value")
	database.expectSteps(t, "fence", "abort")

	fails(t, lease.FenceFunc(t.Context(), func(context.Context, string, string, *string) error { return nil }), "BAD_FIELD")
	waitFor(t, "a warning", func() bool { return log.contains("may still commit") })
}

func TestAPruneListsTheFirstAllowedPrefixAndOtherwiseWarns(t *testing.T) {
	t.Parallel()
	access := `rule = [
		{ principals = ["cn:worker"], resources = [""], may = ["admin", "hold"] },
		{ principals = ["cn:worker"], resources = ["a/b/"], may = ["inspect"] },
	]`
	node, dir := startSecureCluster(t, access, "")
	log := &syncBuffer{}
	certificate, err := tls.LoadX509KeyPair(dir+"/worker.pem", dir+"/worker.key")
	must(t, err)
	secure := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{certificate}}
	secure.RootCAs.AppendCertsFromPEM([]byte(read(t, dir, "ca.pem")))
	client := connect(t, leasehold.Config{Endpoints: []string{node}, TLS: secure, Logger: loggingTo(log)})
	lease := acquire(t, client, "a/b/c", leasehold.Options{})

	// On a busy machine, a listing can miss its deadline. The library then skips the prune.
	inBothForms(t, func(t *testing.T, fence fenceCall) {
		var allowed *fakeDatabase
		waitFor(t, "a prune", func() bool {
			allowed = &fakeDatabase{prefixes: `["a/", "a/b/", "a/b/c/"]`}
			must(t, fence(t.Context(), lease, allowed))
			return len(allowed.steps) > 1
		})
		allowed.expectSteps(t, "fence", "prune")
		if want := fmt.Sprintf(`{"held":{"a/b/c":%d},"prefix":"a/b/"}`, lease.Token()); allowed.arguments[1] != want {
			t.Errorf("the prune has got %q, want %q", allowed.arguments[1], want)
		}
	})

	var denied *fakeDatabase
	waitFor(t, "a warning about the permission", func() bool {
		denied = &fakeDatabase{prefixes: `["a/", "a/x/"]`}
		must(t, lease.Fence(t.Context(), denied.begin(t)))
		return log.contains("were not pruned: the client needs the permission `inspect`")
	})
	denied.expectSteps(t, "fence")
}

func TestAListingInAnOutageEndsWithAWarningOrWithTheCallersCancellation(t *testing.T) {
	t.Parallel()
	log, link := &syncBuffer{}, startRelay(t, startCluster(t, ""))
	client := connect(t, leasehold.Config{Endpoints: []string{link.address}, Logger: loggingTo(log)})
	lease := acquire(t, client, "a", leasehold.Options{TTL: time.Hour})
	target := link.target
	link.switchTo("")
	defer link.switchTo(target)

	ctx, cancel := context.WithCancel(t.Context())
	cancelled := &fakeDatabase{prefixes: `[""]`, onQuery: cancel}
	matches(t, lease.Fence(ctx, cancelled.begin(t)), context.Canceled)
	cancelled.expectSteps(t, "fence", "abort")

	database := &fakeDatabase{prefixes: `[""]`}
	must(t, lease.Fence(t.Context(), database.begin(t)))
	if len(database.steps) != 1 || !log.contains("were not pruned: the cluster did not list the leases within 2s") {
		t.Errorf("statements: %q, log: %s", database.steps, &log.text)
	}
}
