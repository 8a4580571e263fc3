package sqltest

import (
	"context"
	cryptorand "crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"modernc.org/sqlite"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

const docs = "../../../../docs/reference/guards.md"

// names maps dialects to their tags in the docs.
var names = map[sqlguard.Dialect]string{
	sqlguard.PostgreSQL: "postgresql", sqlguard.MySQL: "mysql", sqlguard.SQLite: "sqlite",
}

// Code blocks are tagged with dialects and a name, as in "sql postgresql,sqlite claim".
var (
	sqlBlock  = regexp.MustCompile("(?sm)^ *```sql ?([a-z,]*) ?([a-z-]*)\n(.*?)^ *```$")
	comment   = regexp.MustCompile(`--.*`)
	parameter = regexp.MustCompile(`:([a-z]+)\b`)
)

// docBlocks holds a dialect's documented statements by block name.
type docBlocks map[string][]string

// readDocs returns a dialect's blocks, and fails if any block is untagged.
func readDocs(t *testing.T, d sqlguard.Dialect) docBlocks {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	found := docBlocks{}
	for _, b := range sqlBlock.FindAllStringSubmatch(string(text), -1) {
		dialects, name := strings.Split(b[1], ","), b[2]
		for _, tag := range dialects {
			if !slices.Contains([]string{"postgresql", "mysql", "sqlite"}, tag) || name == "" {
				t.Errorf("a block in the docs is tagged %q %q, want dialects and a name", b[1], name)
			}
		}
		if !slices.Contains(dialects, names[d]) {
			continue
		}
		if found[name] != nil {
			t.Errorf("the docs have two blocks %q", name)
		}
		for s := range strings.SplitSeq(comment.ReplaceAllString(b[3], ""), ";") {
			if s = strings.Join(strings.Fields(s), " "); s != "" {
				found[name] = append(found[name], s)
			}
		}
	}
	return found
}

// docClient runs the documented statements, as a program in another language would.
type docClient struct {
	*fixture
	t      *testing.T
	blocks docBlocks
	used   map[string]bool // by block name
	conn   *sql.Conn
	scope  string
}

func (b *fixture) newDocClient(t *testing.T) *docClient {
	t.Helper()
	c, err := b.db.Conn(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return &docClient{
		fixture: b, t: t, blocks: readDocs(t, b.dialect), used: map[string]bool{}, conn: c, scope: b.scope,
	}
}

// block returns the statements of a block.
func (r *docClient) block(name string) []string {
	r.t.Helper()
	if len(r.blocks[name]) == 0 {
		r.t.Fatalf("the docs have no block %q for %v", name, r.dialect)
	}
	r.used[name] = true
	return r.blocks[name]
}

type values map[string]any

// bind replaces named parameters with the dialect's placeholders.
func (r *docClient) bind(statement string, v values) (string, []any) {
	r.t.Helper()
	var args []any
	query := parameter.ReplaceAllStringFunc(statement, func(p string) string {
		value, ok := v[p[1:]]
		if !ok {
			r.t.Fatalf("no value for %s in: %s", p, statement)
		}
		if text, ok := value.(string); ok && p == ":scope" && r.dialect == sqlguard.MySQL {
			value = []byte(text)
		}
		args = append(args, value)
		if r.dialect == sqlguard.PostgreSQL {
			return fmt.Sprintf("$%d", len(args))
		}
		return "?"
	})
	return query, args
}

// do runs a statement and returns the number of affected rows.
func (r *docClient) do(ctx context.Context, statement string, v values) (int64, error) {
	query, args := r.bind(statement, v)
	result, err := r.conn.ExecContext(ctx, query, args...)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

// queryRow runs a query that returns at most one row.
func (r *docClient) queryRow(ctx context.Context, statement string, v values, into ...any) error {
	query, args := r.bind(statement, v)
	err := r.conn.QueryRowContext(ctx, query, args...).Scan(into...)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	return err
}

// retry repeats step until it does not conflict.
func (r *docClient) retry(step func() error) error {
	for {
		err := step()
		if err == nil || !r.conflict(err) || r.t.Context().Err() != nil {
			return err
		}
	}
}

func isDuplicate(err error) bool {
	duplicate, ok := errors.AsType[*mysql.MySQLError](err)
	return ok && duplicate.Number == 1062
}

// isFenced reports whether err is the documented rejection of a token.
func isFenced(err error) bool {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code == "CD001" || e.Code == "CD002"
	}
	if e, ok := errors.AsType[*mysql.MySQLError](err); ok {
		return e.Number == 1048
	}

	e, ok := errors.AsType[*sqlite.Error](err)
	return ok && e.Code() == 1299 // SQLITE_CONSTRAINT_NOTNULL
}

// upsert runs a block that in MySQL is an UPDATE and an INSERT. It returns the number of affected rows.
func (r *docClient) upsert(ctx context.Context, all []string, v values) (int64, error) {
	n, err := r.do(ctx, all[0], v)
	if r.dialect != sqlguard.MySQL || err != nil || n > 0 {
		return n, err
	}
	return r.do(ctx, all[1], v)
}

// claim returns the fence's token after the claim.
func (r *docClient) claim(ctx context.Context, ownToken tokens.Token) (current tokens.Token, err error) {
	v := values{"scope": r.scope, "token": int64(ownToken)}
	rejected := false
	for _, s := range r.block("claim") {
		_, err := r.do(ctx, s, v)
		rejected = isFenced(err)
		if err != nil && !rejected {
			return 0, err
		}
	}

	if err := r.queryRow(ctx, readFence+":scope", v, &current); err != nil {
		return 0, err
	}
	if r.dialect == sqlguard.PostgreSQL && rejected != (current > ownToken) {
		r.t.Errorf("a claim of %v with the fence at %v: rejected = %v", ownToken, current, rejected)
	}

	return current, nil
}

// transaction increments the balance unless the fence rejects it. It calls passed right after the
// fence check, before the account is locked.
func (r *docClient) transaction(ownToken tokens.Token, write string, passed func()) (fenced bool, err error) {
	all := r.block("transaction")
	v := values{"scope": r.scope, "token": int64(ownToken), "slot": "a", "write": write}
	err = r.retry(func() (err error) {
		if _, err = r.do(r.t.Context(), all[0], v); err != nil {
			return err
		}
		defer func() {
			if err != nil || fenced {
				_, _ = r.conn.ExecContext(context.WithoutCancel(r.t.Context()), "ROLLBACK")
			}
		}()
		_, err = r.do(r.t.Context(), all[1], v)
		if fenced = isFenced(err); fenced {
			return nil
		}
		if err != nil {
			return err
		}
		passed()
		for _, s := range append([]string{"UPDATE account SET n = n + 1 WHERE id = 1"}, all[2:]...) {
			if _, err = r.do(r.t.Context(), s, v); err != nil {
				return err
			}
		}
		return nil
	})
	return fenced, err
}

// outcome returns the fence's token and the last commit marker.
func (r *docClient) outcome(ownToken tokens.Token) (current tokens.Token, write string) {
	r.t.Helper()
	all := r.block("outcome")
	v := values{"scope": r.scope, "token": int64(ownToken), "slot": "a"}
	for i, s := range all {
		var err error
		switch i {
		case 1:
			err = r.queryRow(r.t.Context(), s, v, &current)
		case 2:
			err = r.queryRow(r.t.Context(), s, v, &write)
		default:
			_, err = r.do(r.t.Context(), s, v)
		}
		if err != nil {
			r.t.Fatal(err)
		}
	}
	return current, write
}

// wantClaim checks that a claim leaves the fence at want.
func (r *docClient) wantClaim(ownToken, want tokens.Token) {
	r.t.Helper()
	var current tokens.Token
	err := r.retry(func() (err error) { current, err = r.claim(r.t.Context(), ownToken); return err })
	if err != nil || current != want {
		r.t.Errorf("a claim of %v: the fence is at %v (%v), want %v", ownToken, current, err, want)
	}
}

// wantWrite checks whether a transaction commits or is rejected by the fence.
func (r *docClient) wantWrite(ownToken tokens.Token, write string, want bool) {
	r.t.Helper()
	before := r.balance(r.t)
	fenced, err := r.transaction(ownToken, write, func() {})
	if err != nil || fenced == want || r.balance(r.t) != before+map[bool]int{true: 1}[want] {
		r.t.Errorf("transaction with %v: fenced = %v (%v), balance +%d; want saved = %v",
			ownToken, fenced, err, r.balance(r.t)-before, want)
	}
}

func TestDocumentedStatementsShareFenceWithGuard(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		r := b.newDocClient(t)
		r.testFence()
		r.testClaimWaits()
		r.testTimeouts()
		r.testOutcome()
		r.testRow()
		r.testRepair()
		for name := range r.blocks {
			if !r.used[name] {
				t.Errorf("documented block %q was not run", name)
			}
		}
	})
}

// The recipe must set the timeouts that TestStoppedHolderDoesNotBlockSuccessor shows to work.
func (r *docClient) testTimeouts() {
	if r.dialect == sqlguard.SQLite {
		return
	}

	query := "SELECT current_setting('idle_in_transaction_session_timeout') = '30s'"
	if r.dialect == sqlguard.MySQL {
		query = "SELECT @@wait_timeout = 30 AND @@net_write_timeout = 30"
		_, err := r.do(r.t.Context(), r.block("session")[0], nil)
		must(r.t, err)
	}

	isSet := false
	_, err := r.transaction(base+12, "timeouts", func() { must(r.t, r.queryRow(r.t.Context(), query, nil, &isSet)) })
	if err != nil || !isSet {
		r.t.Errorf("%s: got %v (%v), want true", query, isSet, err)
	}
}

func (r *docClient) testFence() {
	r.wantWrite(base+2, "never", false) // without a claim
	r.wantClaim(base+2, base+2)
	r.wantWrite(base+2, "a", true)
	r.wantClaim(base+2, base+2)
	r.wantWrite(base+2, "b", true)
	r.wantClaim(base+4, base+4)
	r.wantClaim(base+3, base+4)
	r.wantWrite(base+2, "c", false)
	r.wantWrite(base+3, "d", false)
	r.wantWrite(base+4, "e", true)

	g := r.fixture.guard(r.t)
	if err := g.WithinTx(r.withToken(r.t.Context(), base+3), nil, add); !errors.Is(err, guard.ErrStale) {
		r.t.Errorf("the guard with a lower token: got %v, want guard.ErrStale", err)
	}
	if err := g.WithinTx(r.withToken(r.t.Context(), base+5), nil, add); err != nil {
		r.t.Error(err)
	}
	r.wantWrite(base+4, "f", false)
}

func (r *docClient) testClaimWaits() {
	newer := r.fixture.newDocClient(r.t)
	newer.blocks = r.blocks
	r.wantClaim(base+10, base+10)
	fenced, err := r.transaction(base+10, "g", func() {
		ctx, cancel := context.WithTimeout(r.t.Context(), blockedAfter)
		defer cancel()
		if current, err := newer.claim(ctx, base+11); err == nil {
			r.t.Errorf("a newer claim did not wait for the transaction and raised the fence to %v", current)
		}
		_ = newer.conn.Close() // the claim may still be running

		ctx, cancel = context.WithTimeout(r.withToken(r.t.Context(), base+11), blockedAfter)
		defer cancel()
		if err := r.fixture.guard(r.t).Claim(ctx); err == nil {
			r.t.Error("the guard's claim did not wait for the transaction")
		}
	})
	if err != nil || fenced {
		r.t.Errorf("the old holder's transaction: fenced = %v (%v)", fenced, err)
	}
	r.wantClaim(base+12, base+12)
	r.wantWrite(base+10, "h", false)
}

// The marker shows the result of a COMMIT until a newer holder claims.
func (r *docClient) testOutcome() {
	if r.dialect == sqlguard.PostgreSQL { // its recipe has no marker
		return
	}

	r.wantWrite(base+12, "i", true)
	if current, write := r.outcome(base + 12); current != base+12 || write != "i" {
		r.t.Errorf("got %v, %q, want %v and the last transaction's marker", current, write, base+12)
	}
	r.wantClaim(base+13, base+13)
	if current, write := r.outcome(base + 12); current != base+13 || write != "" {
		r.t.Errorf("after a newer claim: got %v, %q, want %v and nothing", current, write, base+13)
	}
}

// row writes a row and reports whether it was saved.
func (r *docClient) row(body string, ownToken tokens.Token, write, previous string) (saved bool) {
	r.t.Helper()
	v := values{"id": "x", "body": body, "token": int64(ownToken), "write": write, "previous": previous}
	err := r.retry(func() error {
		n, err := r.upsert(r.t.Context(), r.block("row"), v)
		if isDuplicate(err) {
			n, err = 0, nil
		}
		saved = n == 1
		return err
	})
	if err != nil {
		r.t.Error(err)
	}
	return saved
}

// rowClaim claims a row and returns its new state.
func (r *docClient) rowClaim(ownToken tokens.Token, write string) (body string, token tokens.Token, last string) {
	r.t.Helper()
	all, v := r.block("row-claim"), values{"id": "x", "token": int64(ownToken), "write": write}
	err := r.retry(func() error {
		if _, err := r.do(r.t.Context(), all[0], v); err != nil {
			return err
		}
		return r.queryRow(r.t.Context(), all[1], v, &body, &token, &last)
	})
	if err != nil {
		r.t.Error(err)
	}
	return body, token, last
}

func (r *docClient) testRow() {
	exec(r.t, r.db,
		"CREATE TABLE document (id varchar(100) PRIMARY KEY, body varchar(100), last_fencing_token bigint, "+
			"last_fencing_write varchar(64))")
	for _, s := range []struct {
		name            string
		body            string
		token           tokens.Token
		write, previous string
		want            bool
	}{
		{"new", "1", 5, "a", "", true},
		{"the same request again", "1", 5, "a", "", false},
		{"second write with the same token", "2", 5, "b", "a", true},
		{"delayed copy of an earlier write", "1", 5, "a2", "", false},
		{"higher", "3", 7, "c", "", true},
		{"lower", "4", 6, "d", "c", false},
		{"maximum token", "5", tokens.Max, "e", "c", true},
	} {
		if got := r.row(s.body, s.token, s.write, s.previous); got != s.want {
			r.t.Errorf("%s: saved: %v, want %v", s.name, got, s.want)
		}
	}
	exec(r.t, r.db, "UPDATE document SET last_fencing_token = NULL, last_fencing_write = NULL")
	if body, token, last := r.rowClaim(8, "f"); body != "5" || token != 8 || last != "f" {
		r.t.Errorf("a claim of a row without a token: got %q, %v, %q", body, token, last)
	}
	if _, token, last := r.rowClaim(7, "g"); token != 8 || last != "f" {
		r.t.Errorf("lower claim: got %v, %q, want the row unchanged", token, last)
	}
	if !r.row("6", 8, "h", "f") || r.row("7", 7, "i", "h") {
		r.t.Error("after a claim, want the holder's write saved and a lower one rejected")
	}
}

// The repair lowers a fence that is too high to the operator's own token.
func (r *docClient) testRepair() {
	ctx, wrong, ownToken := r.t.Context(), tokens.Max, base+20
	g := r.fixture.guard(r.t)
	if err := g.Put(r.withToken(ctx, wrong), "cursor-"+r.scope, []byte("1")); err != nil {
		r.t.Fatal(err)
	}
	r.wantClaim(ownToken, wrong)
	for _, block := range []string{"repair", "repair-documents"} {
		for _, s := range r.block(block) {
			v := values{"scope": r.scope, "mine": int64(ownToken), "wrong": int64(wrong), "write": cryptorand.Text()}
			if n, err := r.do(ctx, s, v); n != 1 || err != nil {
				r.t.Errorf("%s: changed %d rows (%v), want 1", s, n, err)
			}
		}
	}
	r.wantWrite(wrong, "j", false)
	r.wantClaim(ownToken-1, ownToken)
	restarted := r.fixture.guard(r.t)
	if err := restarted.Put(r.withToken(ctx, ownToken+1), "cursor-"+r.scope, []byte("2")); err != nil {
		r.t.Errorf("the next holder: %v", err)
	}
	if err := g.Put(r.withToken(ctx, ownToken+2), "cursor-"+r.scope, []byte("3")); !errors.Is(err, guard.ErrStale) &&
		!errors.Is(err, guard.ErrFenceLost) {
		r.t.Errorf("a process that was not restarted: got %v, want guard.ErrStale or ErrFenceLost", err)
	}
}
