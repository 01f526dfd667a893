package leasehold

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"time"
)

// Each statement has one text parameter and one text result. The texts are constant, so that they can be cached.
const (
	fenceStatement = "select coalesce(leasehold.fence_leases($1), '[]') as leasehold"
	pruneStatement = "select cast(leasehold.prune_at_commit(request ->> 'prefix', request ->> 'held') as text) as leasehold " +
		"from cast(cast($1 as text) as jsonb) as request"
	abortStatement = "select leasehold.abort_transaction($1) as leasehold"
	abortArgument  = "see the error of Lease.Fence"
)

// On a Transaction, the fence runs through Exec, which returns only the number of rows. So this form of fenceStatement
// returns a row if a prune is due, and keeps the prefixes in a setting of the transaction.
const (
	fenceExecStatement = "select set_config('leasehold.due_prefixes', prefixes, true) " +
		"from leasehold.fence_leases($1) as prefixes where prefixes is not null"
	prefixesStatement = "select current_setting('leasehold.due_prefixes')"
)

const (
	// The longest listing for a prune. The application's transaction is idle meanwhile.
	listingTimeoutMax = 2 * time.Second
	abortTimeout      = 5 * time.Second
)

var rejectionTag = regexp.MustCompile(`\[leasehold (LH001|LH003) token=(\d+) limit=(\d+)\]`)

// A Transaction is a [*sql.Tx], or a type that embeds one, such as *sqlx.Tx. A [*sql.DB] and a [*sql.Conn] are not
// transactions: call their BeginTx. For other drivers and for ORMs, see [Lease.FenceFunc].
type Transaction interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	// Commit is never called by this package. It keeps a connection in autocommit mode from compiling.
	Commit() error
}

// A StatementRunner runs query in the application's transaction, with argument as the parameter $1. It scans the only
// value of the only row into result, and returns the driver's error, which it may wrap.
//
// It must use ctx rather than the context of the enclosing function, because it is also called after a cancellation.
type StatementRunner func(ctx context.Context, query, argument string, result *string) error

// Fence fences a transaction in your own PostgreSQL database. Call it before the transaction's first read. The database
// needs "leasehold data install-sql URL".
//
// If Fence fails for any reason, it aborts the transaction, so that a program that ignores the error cannot commit. That
// can take up to 5 s after ctx has ended. If the driver cannot send the abort, Fence rolls the transaction back.
//
// The database rejects the token if a later holder has fenced a transaction. The error then matches [ErrStaleToken] and
// [ErrLost], and wraps the driver's error. The lease is lost, and the client stops renewing it. If the lease is already
// over, or ends while the fence waits, Fence returns the error of [Lease.Check]. If the database lacks the fence, the
// reason is FENCE_NOT_INSTALLED. Every other error is the driver's own, or that of ctx.
//
// The next holder's Fence waits until this transaction ends. The database ends the session if the transaction is idle
// for a ttl, or keeps the next holder waiting that long. Under a shared lease, the commit fails if the transaction has
// written.
//
// The call takes one round trip, or two with lib/pq unless binary_parameters=yes is set. About once in 1,000 new
// resources, it also lists the live leases for at most 2 s, so that the database can prune its marks. That needs the
// "inspect" permission. If the listing fails, Fence logs a warning and succeeds.
func (l *Lease) Fence(ctx context.Context, tx Transaction) error {
	return fence(ctx, []*Lease{l}, transactionSession(tx))
}

// FenceFunc is like [Lease.Fence], for any driver or ORM. It calls run for each statement. With a pgx.Tx:
//
//	err := lease.FenceFunc(ctx, func(ctx context.Context, query, argument string, result *string) error {
//		return tx.QueryRow(ctx, query, argument).Scan(result)
//	})
//
// The database rejects a call outside a transaction with the SQLSTATE LH005. If run returns neither an error nor the
// statement's result, the reason is BAD_FIELD.
func (l *Lease) FenceFunc(ctx context.Context, run StatementRunner) error {
	return fence(ctx, []*Lease{l}, session{run: run})
}

// Fence is like [Lease.Fence], for all leases in one statement. After a rejection, only the rejected lease is lost.
func (s *LeaseSet) Fence(ctx context.Context, tx Transaction) error {
	return fence(ctx, s.inLockOrder(), transactionSession(tx))
}

// FenceFunc is like [Lease.FenceFunc], for all leases in one statement.
func (s *LeaseSet) FenceFunc(ctx context.Context, run StatementRunner) error {
	return fence(ctx, s.inLockOrder(), session{run: run})
}

// inLockOrder returns the leases in the order in which all transactions must lock their marks.
func (s *LeaseSet) inLockOrder() []*Lease {
	byName := func(a, b *Lease) int { return cmp.Compare(a.fencedAs, b.fencedAs) }
	return slices.SortedFunc(slices.Values(s.leases), byName)
}

// A session is the library's access to the application's transaction.
type session struct {
	run           StatementRunner
	hasBegun      bool         // whether the type of the argument rules out autocommit
	preventCommit func() error // the last resort after a failed abort; may be nil
}

func transactionSession(tx Transaction) session {
	s := session{hasBegun: true}
	s.run = func(ctx context.Context, query, argument string, result *string) error {
		if query == fenceStatement {
			return execFence(ctx, tx, argument, result)
		}
		_, err := tx.ExecContext(ctx, query, argument)
		return err
	}
	if tx, ok := tx.(interface{ Rollback() error }); ok {
		s.preventCommit = tx.Rollback
	}
	return s
}

// execFence has the effect and the result of fenceStatement.
func execFence(ctx context.Context, tx Transaction, argument string, result *string) error {
	executed, err := tx.ExecContext(ctx, fenceExecStatement, argument)
	if err != nil {
		return err
	}
	if rows, err := executed.RowsAffected(); err != nil || rows == 0 {
		*result = "[]"
		return err
	}
	return tx.QueryRowContext(ctx, prefixesStatement).Scan(result)
}

func fence(ctx context.Context, leases []*Lease, s session) error {
	err := runSteps(ctx, leases, s)
	if err != nil {
		abort(ctx, leases[0].client, s)
	}
	return err
}

func runSteps(ctx context.Context, leases []*Lease, s session) error {
	if err := checkLeases(leases); err != nil {
		return err
	}
	prefixes, err := runFence(ctx, leases, s)
	if err != nil {
		return err
	}
	if len(prefixes) > 0 {
		if err := prune(ctx, leases, s, prefixes); err != nil {
			return err
		}
	}
	// A lease that is valid while its mark is locked is the current one, even if the database has lost marks.
	return checkLeases(leases)
}

func checkLeases(leases []*Lease) error {
	for _, l := range leases {
		if err := l.Check(); err != nil {
			return err
		}
	}
	return nil
}

// runFence returns the prefixes of the prune that is due, if any.
func runFence(ctx context.Context, leases []*Lease, s session) (prefixes []string, err error) {
	argument, err := fenceArgument(leases, s.hasBegun)
	if err != nil {
		return nil, err
	}
	var result string
	if err := s.run(ctx, fenceStatement, string(argument), &result); err != nil {
		return nil, translateError(leases, err)
	}
	if err := json.Unmarshal([]byte(result), &prefixes); err != nil || prefixes == nil {
		return nil, badField("the result of the function for FenceFunc", strconv.Quote(result),
			"the statement's result, which is a JSON array; the function must run the statement, and scan its value into result")
	}
	return prefixes, nil
}

func fenceArgument(leases []*Lease, hasBegun bool) ([]byte, error) {
	type fencedLease struct {
		Resource string `json:"resource"`
		Token    uint64 `json:"token"`
		TTL      int64  `json:"ttl_ms"`
		IsShared bool   `json:"is_shared"`
		HasBegun bool   `json:"has_begun,omitempty"`
		Client   string `json:"client,omitempty"`
	}
	var fenced []fencedLease
	for _, l := range leases {
		item := fencedLease{
			Resource: l.fencedAs, Token: l.token, TTL: l.ttl.Milliseconds(), IsShared: l.options.Shared, HasBegun: hasBegun,
		}
		if item.IsShared {
			item.Client = l.client.id
		}
		fenced = append(fenced, item)
	}
	return json.Marshal(fenced)
}

// abort makes the transaction fail, so that the application cannot commit it.
func abort(ctx context.Context, c *Client, s session) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
	defer cancel()
	err := s.run(ctx, abortStatement, abortArgument, new(string))
	switch {
	case sqlState(err) != "":
		// Each error of the database aborts the transaction.
	case s.preventCommit != nil:
		_ = s.preventCommit() // It fails only if the transaction or its connection has already ended.
	case err == nil:
		c.config.Logger.Warn("leasehold: the transaction of a failed fence may still commit, " +
			"because the function for FenceFunc has not run the abort, or has hidden its error")
		c.config.logs.flush()
	}
}

// translateError returns the error for the application. If the database has rejected a token, that lease is lost.
func translateError(leases []*Lease, err error) error {
	tags := rejectionTag.FindAllStringSubmatch(textWithCauses(err), -1)
	for _, tag := range tags {
		for _, l := range leases {
			if strconv.FormatUint(l.token, 10) == tag[2] {
				return loseRejectedLease(l, tag[1], tag[3], err)
			}
		}
	}
	state := sqlState(err)
	isOldSchema := len(tags) == 0 && (state == "LH001" || state == "LH003")
	if isOldSchema || state == "42883" || state == "3F000" {
		missing := newError("FENCE_NOT_INSTALLED",
			"the database has no fence, or an older one than this library needs; run `leasehold data install-sql URL`")
		missing.wrapped = err
		return missing
	}
	return err
}

// loseRejectedLease marks the lease as lost, and returns the loss. limit is the mark for LH001, and the floor for LH003.
func loseRejectedLease(l *Lease, code, limit string, cause error) error {
	reason, limitKey, because := "STALE_TOKEN", "mark_token", "it has seen token %s"
	if code == "LH003" {
		reason, limitKey, because = "BELOW_FLOOR", "floor", "it accepts only %s or higher"
	}
	loss := l.lostBecause("the database has refused its token, because " + fmt.Sprintf(because, limit))
	loss.Reason = reason
	loss.Metadata = map[string]string{"resource": l.fencedAs, "token": strconv.FormatUint(l.token, 10), limitKey: limit}
	loss.wrapped = cause
	l.loseToken(loss)
	l.awaitLog()
	return loss
}

// textWithCauses returns the texts of err and of all errors that it wraps, because a wrapper need not quote its cause.
func textWithCauses(err error) string {
	if err == nil {
		return ""
	}
	text := err.Error() + "\n" + textWithCauses(errors.Unwrap(err))
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		for _, cause := range joined.Unwrap() {
			text += textWithCauses(cause)
		}
	}
	return text
}

// sqlState returns the SQLSTATE in an error of lib/pq or pgx, or "".
func sqlState(err error) string {
	var failure interface{ SQLState() string }
	if errors.As(err, &failure) {
		return failure.SQLState()
	}
	return ""
}

// prune gives the database the live leases. A failed listing is only logged, because the fence has succeeded.
func prune(ctx context.Context, leases []*Lease, s session, prefixes []string) error {
	c := leases[0].client
	timeout := listingTimeoutMax
	for _, l := range leases {
		timeout = min(timeout, l.ttl/4)
	}
	prefix, held, err := c.listLiveTokens(ctx, prefixes, timeout)
	if err != nil && ctx.Err() != nil {
		return interrupted(ctx, nil)
	} else if err != nil {
		c.config.Logger.Warn(fmt.Sprintf("leasehold: the marks of %q were not pruned: %v", prefix, err))
		c.config.logs.flush()
		return nil
	}
	argument, err := json.Marshal(map[string]any{"prefix": prefix, "held": held})
	if err != nil {
		return err
	}
	return s.run(ctx, pruneStatement, string(argument), new(string))
}

// listLiveTokens lists the first allowed prefix. It returns the oldest token of each held resource.
func (c *Client) listLiveTokens(
	ctx context.Context, prefixes []string, timeout time.Duration,
) (prefix string, held map[string]uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var resources []ResourceStatus
	for _, prefix = range prefixes {
		if resources, err = c.List(ctx, prefix); detailsOf(err).Reason != "NOT_ALLOWED" {
			break
		}
	}
	switch {
	case detailsOf(err).Reason == "NOT_ALLOWED":
		return prefix, nil, fmt.Errorf("the client needs the permission `inspect`: %w", err)
	case errors.Is(err, context.DeadlineExceeded):
		return prefix, nil, fmt.Errorf("the cluster did not list the leases within %v: %w", timeout, err)
	case err != nil:
		return prefix, nil, err
	}
	held = map[string]uint64{}
	for _, status := range resources {
		if status.Holder != nil {
			held[status.Resource] = status.Holder.Token
		}
	}
	return prefix, held, nil
}
