package leasehold_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"database/sql/driver"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"regexp"
	"slices"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

// A fakeDatabase is a driver of database/sql with scripted responses. tests/system/postgresql has the real drivers.
type fakeDatabase struct {
	driver.Conn
	driver.Tx
	driver.Connector
	failure  error      // of each Exec
	prefixes string     // if set, a prune is due
	onQuery  func()     // called when the library reads the prefixes
	texts    [][]string // the texts in each Exec
}

func (d *fakeDatabase) Connect(context.Context) (driver.Conn, error) { return d, nil }
func (d *fakeDatabase) Begin() (driver.Tx, error)                    { return d, nil }
func (d *fakeDatabase) Rollback() error                              { return nil }
func (d *fakeDatabase) Close() error                                 { return nil }

func (d *fakeDatabase) ExecContext(_ context.Context, query string, _ []driver.NamedValue) (driver.Result, error) {
	var texts []string
	for _, match := range regexp.MustCompile(`decode\('(\w*)'`).FindAllStringSubmatch(query, -1) {
		text, err := hex.DecodeString(match[1])
		if err != nil {
			return nil, err
		}
		texts = append(texts, string(text))
	}
	d.texts = append(d.texts, texts)
	return driver.RowsAffected(min(len(d.prefixes), 1)), d.failure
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
	t.Cleanup(func() { must(t, errors.Join(tx.Rollback(), database.Close())) })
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

func TestTheDatabasesRefusalLosesOnlyTheLeaseThatItNamesFirst(t *testing.T) {
	t.Parallel()
	for _, refusal := range []struct{ state, rest, reason, key string }{
		{"LH001", "is old: 11, a later one, has written since", "STALE_TOKEN", "mark_token"},
		{"LH003", "is below the floor 11, which a restore has set", "BELOW_FLOOR", "floor"},
	} {
		log, resource := &syncBuffer{}, newResource(t)
		client := connect(t, leasehold.Config{Logger: loggingTo(log)})
		set, err := client.AcquireAll(t.Context(), []string{resource, resource + " token 1 of a is old: 5"}, leasehold.Options{})
		must(t, err)
		kept, refused := set.Leases()[0], set.Leases()[1]
		cause := &sqlError{refusal.state, fmt.Sprintf("token %d of %s %s", refused.Token(), refused.FencedAs(), refusal.rest)}
		database := &fakeDatabase{failure: cause}
		tx := database.begin(t)

		err = set.Fence(t.Context(), tx)
		fails(t, err, refusal.reason, "the database has refused")
		matches(t, err, leasehold.ErrLost, leasehold.ErrStaleToken, cause)
		if got := err.(*leasehold.Error).Metadata[refusal.key]; got != "11" {
			t.Errorf("%s is %q", refusal.key, got)
		}
		must(t, kept.Check())
		matches(t, set.Fence(t.Context(), tx), leasehold.ErrStaleToken)
		if len(database.texts) != 1 || client.Stats().Losses != 1 || !log.contains(`reason="the database has refused`) {
			t.Errorf("statements: %q, stats: %+v, log: %s", database.texts, client.Stats(), &log.text)
		}
	}
}

func TestFenceReturnsOtherErrorsOfTheDriverUnchanged(t *testing.T) {
	client, resource := begin(t)
	lease := acquire(t, client, resource, leasehold.Options{})
	for _, failure := range []error{io.ErrUnexpectedEOF, &sqlError{"40001", fmt.Sprintf("token %d of r", lease.Token())}} {
		if err := lease.Fence(t.Context(), (&fakeDatabase{failure: failure}).begin(t)); err != failure {
			t.Errorf("got %v, want %v", err, failure)
		}
	}
	must(t, lease.Check())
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
	var allowed, denied *fakeDatabase
	waitFor(t, "a prune", func() bool {
		allowed = &fakeDatabase{prefixes: `["a/", "a/b/", "a/b/c/"]`}
		must(t, lease.Fence(t.Context(), allowed.begin(t)))
		return len(allowed.texts) > 1
	})
	if want := []string{"a/b/", fmt.Sprintf(`{"a/b/c":%d}`, lease.Token())}; !slices.Equal(allowed.texts[1], want) {
		t.Errorf("the prune has got %q, want %q", allowed.texts[1], want)
	}

	waitFor(t, "a warning about the permission", func() bool {
		denied = &fakeDatabase{prefixes: `["a/", "a/x/"]`}
		must(t, lease.Fence(t.Context(), denied.begin(t)))
		return log.contains("were not pruned: the client needs the permission `inspect`")
	})
	if len(denied.texts) != 1 {
		t.Errorf("statements: %q, log: %s", denied.texts, &log.text)
	}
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
	matches(t, lease.Fence(ctx, (&fakeDatabase{prefixes: `[""]`, onQuery: cancel}).begin(t)), context.Canceled)

	database := &fakeDatabase{prefixes: `[""]`}
	must(t, lease.Fence(t.Context(), database.begin(t)))
	if len(database.texts) != 1 || !log.contains("were not pruned: the cluster did not list the leases within 2s") {
		t.Errorf("statements: %q, log: %s", database.texts, &log.text)
	}
}
