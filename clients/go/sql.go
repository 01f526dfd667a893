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
	"strings"
	"time"
)

// The fence has no parameters, because lib/pq needs a second round trip for them. It runs through Exec, because pgx
// would prepare and cache each new text of a Query. Exec returns only the number of rows. So the statement returns a row
// if a prune is due, and keeps the prefixes in a setting of the transaction.
const (
	fenceStatement = "select set_config('leasehold.due_prefixes', prefixes, true) " +
		"from leasehold.fence_leases(%s) as prefixes where prefixes is not null"
	prefixesStatement = "select current_setting('leasehold.due_prefixes')"
	pruneStatement    = "select leasehold.prune_at_commit(%s, %s)"
)

// The longest listing for a prune. The application's transaction is idle meanwhile.
const listingTimeoutMax = 2 * time.Second

var (
	refusedToken = regexp.MustCompile(`token ([0-9]+) of `)
	firstNumber  = regexp.MustCompile(`[0-9]+`)
)

// A Transaction is a [*sql.Tx], or a type that embeds one, such as *sqlx.Tx. A [*sql.DB] and a [*sql.Conn] are not
// transactions: call their BeginTx.
type Transaction interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	// Commit is never called by this package. It keeps a connection in autocommit mode from compiling.
	Commit() error
}

// Fence fences a transaction in your own PostgreSQL database. Call it before the transaction's first read. The database
// needs "leasehold data install-sql URL". The driver's errors must have the method SQLState, as in lib/pq and pgx.
//
// The database refuses the token if a later holder has fenced a transaction. The error then matches [ErrStaleToken] and
// [ErrLost], and wraps the driver's error. The lease is lost, and the client stops renewing it. If the lease is already
// over, Fence returns the error of [Lease.Check], and sends nothing. If the database lacks the fence, the reason is
// FENCE_NOT_INSTALLED. Every other error is the driver's own, or that of ctx.
//
// The next holder's Fence waits until this transaction ends. The database ends the session if the transaction is idle
// for a ttl, or keeps the next holder waiting that long. Under a shared lease, the commit fails if the transaction has
// written.
//
// The call takes one round trip. About once in 1,000 new resources, it also lists the live leases for at most 2 s, so
// that the database can prune its marks. That needs the "inspect" permission. If the listing fails, Fence logs a warning
// and succeeds.
func (l *Lease) Fence(ctx context.Context, tx Transaction) error {
	return fenceTransaction(ctx, tx, []*Lease{l})
}

// Fence is like [Lease.Fence], for all leases in one statement. After a refusal, only the refused lease is lost.
func (s *LeaseSet) Fence(ctx context.Context, tx Transaction) error {
	// All transactions must lock the marks in the same order.
	byName := func(a, b *Lease) int { return cmp.Compare(a.fencedAs, b.fencedAs) }
	return fenceTransaction(ctx, tx, slices.SortedFunc(slices.Values(s.leases), byName))
}

func fenceTransaction(ctx context.Context, tx Transaction, leases []*Lease) error {
	type fencedLease struct {
		Resource string `json:"resource"`
		Token    uint64 `json:"token"`
		TTL      int64  `json:"ttl_ms"`
		IsShared bool   `json:"is_shared"`
		HasBegun bool   `json:"has_begun"` // Always true, because Fence takes only a transaction.
	}
	var fenced []fencedLease
	timeout := listingTimeoutMax
	for _, l := range leases {
		if err := l.Check(); err != nil {
			return err
		}
		fenced = append(fenced, fencedLease{l.fencedAs, l.token, l.ttl.Milliseconds(), l.options.Shared, true})
		timeout = min(timeout, l.ttl/4)
	}
	argument, err := json.Marshal(fenced)
	if err != nil {
		return err
	}
	result, err := tx.ExecContext(ctx, fmt.Sprintf(fenceStatement, sqlText(argument)))
	if err != nil {
		return interpretFenceError(err, leases)
	}
	if rows, err := result.RowsAffected(); err != nil || rows == 0 {
		return err
	}
	return leases[0].client.pruneMarks(ctx, tx, timeout)
}

// sqlText returns an SQL expression for a text. The text is in hex, so no setting or driver can take it for SQL.
func sqlText(text []byte) string {
	return fmt.Sprintf("convert_from(decode('%x', 'hex'), 'utf8')", text)
}

// interpretFenceError returns the error for the application. If the database has refused a token, it marks that lease as
// lost.
func interpretFenceError(err error, leases []*Lease) error {
	var failure interface{ SQLState() string }
	if !errors.As(err, &failure) {
		return err
	}
	switch failure.SQLState() {
	case "LH001":
		return refuseToken(err, leases, "STALE_TOKEN", "mark_token", "it has seen token %s")
	case "LH003":
		return refuseToken(err, leases, "BELOW_FLOOR", "floor", "it accepts only %s or higher")
	case "42883", "3F000":
		missing := newError("FENCE_NOT_INSTALLED",
			"the database has no fence, or an older one than this library needs; run `leasehold data install-sql URL`")
		missing.wrapped = err
		return missing
	}
	return err
}

// refuseToken marks the lease that err names as lost. The message has a limit after the lease's name. That limit goes
// into the metadata under limitKey, and into the format because.
func refuseToken(err error, leases []*Lease, reason, limitKey, because string) error {
	// The first match counts, because a resource's name can contain such words too.
	words := refusedToken.FindStringSubmatch(err.Error())
	for _, l := range leases {
		token := strconv.FormatUint(l.token, 10)
		if words == nil || words[1] != token {
			continue
		}
		_, rest, _ := strings.Cut(err.Error(), words[0])
		limit := firstNumber.FindString(strings.TrimPrefix(rest, l.fencedAs))
		refusal := l.lostBecause("the database has refused its token, because " + fmt.Sprintf(because, limit))
		refusal.Reason, refusal.wrapped = reason, err
		refusal.Metadata = map[string]string{"resource": l.fencedAs, "token": token, limitKey: limit}
		l.loseToken(refusal)
		l.awaitLog()
		return refusal
	}
	return err
}

// pruneMarks gives the database the live leases, for the prune that is due. A failed listing is only logged, because the
// fence has succeeded.
func (c *Client) pruneMarks(ctx context.Context, tx Transaction, timeout time.Duration) error {
	var due []byte
	if err := tx.QueryRowContext(ctx, prefixesStatement).Scan(&due); err != nil {
		return err
	}
	prefix, live, err := c.listLiveTokens(ctx, due, timeout)
	if err != nil && ctx.Err() != nil {
		return interrupted(ctx, nil)
	} else if err != nil {
		c.config.Logger.Warn(fmt.Sprintf("leasehold: the marks of %q were not pruned: %v", prefix, err))
		c.config.logs.flush()
		return nil
	}
	_, err = tx.ExecContext(ctx, fmt.Sprintf(pruneStatement, sqlText([]byte(prefix)), sqlText(live)))
	return err
}

// listLiveTokens lists the first allowed prefix of the JSON array due. It returns a JSON object with the oldest token of
// each held resource.
func (c *Client) listLiveTokens(
	ctx context.Context, due []byte, timeout time.Duration,
) (prefix string, live []byte, err error) {
	var prefixes []string
	if err := json.Unmarshal(due, &prefixes); err != nil || len(prefixes) == 0 {
		return "", nil, fmt.Errorf("%q is no JSON array of prefixes", due)
	}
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
	tokens := map[string]uint64{}
	for _, status := range resources {
		if status.Holder != nil {
			tokens[status.Resource] = status.Holder.Token
		}
	}
	live, err = json.Marshal(tokens)
	return prefix, live, err
}
