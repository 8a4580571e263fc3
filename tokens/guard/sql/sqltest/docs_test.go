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

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

const (
	docs     = "../../../../docs/guides/guards.md"
	untested = "azure" // the docs say so
)

// names of the dialects in the docs' blocks.
var names = map[sqlguard.Dialect]string{sqlguard.PostgreSQL: "postgresql", sqlguard.MySQL: "mysql", sqlguard.SQLite: "sqlite"}

// Blocks of the docs begin with their dialects and their name: ```sql postgresql,sqlite claim
var (
	sqlBlock  = regexp.MustCompile("(?sm)^ *```sql ?([a-z,]*) ?([a-z-]*)\n(.*?)^ *```$")
	comment   = regexp.MustCompile(`--.*`)
	parameter = regexp.MustCompile(`:([a-z]+)\b`)
)

// manual is what the docs have for a dialect: the statements of its blocks, by name.
type manual map[string][]string

// readDocs returns the blocks of a dialect, and fails where one has no dialect or no name.
func readDocs(t *testing.T, d sqlguard.Dialect) manual {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	found := manual{}
	for _, b := range sqlBlock.FindAllStringSubmatch(string(text), -1) {
		dialects, name := strings.Split(b[1], ","), b[2]
		for _, of := range dialects {
			if of != untested && !slices.Contains([]string{"postgresql", "mysql", "sqlite"}, of) || name == "" {
				t.Errorf("a block of the docs begins with %q %q: want dialects and a name", b[1], name)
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

// reader carries out the docs' blocks on a connection, as somebody who reads them.
type reader struct {
	*bench
	t      *testing.T
	manual manual
	used   map[string]bool // blocks
	on     *sql.Conn
	scope  string
}

func (b *bench) reader(t *testing.T) *reader {
	t.Helper()
	on, err := b.db.Conn(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = on.Close() })
	return &reader{bench: b, t: t, manual: readDocs(t, b.dialect), used: map[string]bool{}, on: on, scope: b.scope}
}

// block returns the statements of a block.
func (r *reader) block(name string) []string {
	r.t.Helper()
	if len(r.manual[name]) == 0 {
		r.t.Fatalf("the docs have no block %q for %v", name, r.dialect)
	}
	r.used[name] = true
	return r.manual[name]
}

type values map[string]any

// bind puts the dialect's parameters in the place of the docs'.
func (r *reader) bind(statement string, v values) (string, []any) {
	r.t.Helper()
	var args []any
	query := parameter.ReplaceAllStringFunc(statement, func(p string) string {
		value, ok := v[p[1:]]
		if !ok {
			r.t.Fatalf("nothing is given for %s in: %s", p, statement)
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

// do carries out a statement, and returns how many rows it has changed.
func (r *reader) do(ctx context.Context, statement string, v values) (int64, error) {
	query, args := r.bind(statement, v)
	result, err := r.on.ExecContext(ctx, query, args...)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

// look carries out a statement that answers with at most one row.
func (r *reader) look(ctx context.Context, statement string, v values, into ...any) error {
	query, args := r.bind(statement, v)
	err := r.on.QueryRowContext(ctx, query, args...).Scan(into...)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	return err
}

// again repeats what the database refuses for others' sake.
func (r *reader) again(step func() error) error {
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

// raise is the first part of a claim or a write of a row: the statement, and in MySQL the
// INSERT behind it where it has changed nothing. It returns how many rows were changed, and
// the statements that are left.
func (r *reader) raise(ctx context.Context, all []string, v values) (int64, []string, error) {
	n, err := r.do(ctx, all[0], v)
	if r.dialect != sqlguard.MySQL {
		return n, all[1:], err
	}
	if err != nil || n > 0 {
		return n, all[2:], err
	}
	if n, err = r.do(ctx, all[1], v); isDuplicate(err) {
		n, err = r.do(ctx, all[0], v)
	}
	return n, all[2:], err
}

// claim returns the token that the fence has afterwards.
func (r *reader) claim(ctx context.Context, mine tokens.Token) (now tokens.Token, err error) {
	v := values{"scope": r.scope, "token": int64(mine)}
	_, rest, err := r.raise(ctx, r.block("claim"), v)
	if err == nil {
		_, err = r.do(ctx, rest[0], v)
	}
	if err == nil {
		err = r.look(ctx, rest[1], v, &now)
	}
	return now, err
}

// transaction adds one to the account, or returns that the fence is not at its token. passed
// is called when it has passed the check, and nothing but the fence is locked.
func (r *reader) transaction(mine tokens.Token, write string, passed func()) (fenced bool, err error) {
	all := r.block("transaction")
	v := values{"scope": r.scope, "token": int64(mine), "slot": "a", "write": write}
	err = r.again(func() (err error) {
		if _, err = r.do(r.t.Context(), all[0], v); err != nil {
			return err
		}
		defer func() {
			if err != nil || fenced {
				_, _ = r.on.ExecContext(context.WithoutCancel(r.t.Context()), "ROLLBACK")
			}
		}()
		var now tokens.Token
		if err = r.look(r.t.Context(), all[1], v, &now); err != nil {
			return err
		}
		if fenced = now != mine; fenced {
			return nil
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

// outcome returns the fence's token, and the write id that the last transaction has left.
func (r *reader) outcome(mine tokens.Token) (now tokens.Token, write string) {
	r.t.Helper()
	all := r.block("outcome")
	v := values{"scope": r.scope, "token": int64(mine), "slot": "a"}
	for i, s := range all {
		var err error
		switch i {
		case 1:
			err = r.look(r.t.Context(), s, v, &now)
		case 2:
			err = r.look(r.t.Context(), s, v, &write)
		default:
			_, err = r.do(r.t.Context(), s, v)
		}
		if err != nil {
			r.t.Fatal(err)
		}
	}
	return now, write
}

// holds sees that a claim leaves the fence at want.
func (r *reader) holds(mine, want tokens.Token) {
	r.t.Helper()
	var now tokens.Token
	err := r.again(func() (err error) { now, err = r.claim(r.t.Context(), mine); return err })
	if err != nil || now != want {
		r.t.Errorf("a claim of %v: the fence is at %v (%v), want %v", mine, now, err, want)
	}
}

// writes sees that a transaction is saved, or is refused by the fence.
func (r *reader) writes(mine tokens.Token, write string, want bool) {
	r.t.Helper()
	before := r.n(r.t)
	fenced, err := r.transaction(mine, write, func() {})
	if err != nil || fenced == want || r.n(r.t) != before+map[bool]int{true: 1}[want] {
		r.t.Errorf("a transaction under %v: refused by the fence: %v (%v), the account rose by %d; want it saved: %v", mine, fenced, err, r.n(r.t)-before, want)
	}
}

// Whoever writes by the docs' statements is fenced, among themselves and with the guard.
func TestDocs(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		r := b.reader(t)
		r.testTables()
		r.testFence()
		r.testClaimWaits()
		r.testOutcome()
		r.testRow()
		r.testRepair()
		for name := range r.manual {
			if !r.used[name] {
				t.Errorf("the docs' block %q was not carried out", name)
			}
		}
	})
}

// The docs' tables are the guard's.
func (r *reader) testTables() {
	schema := strings.Join(strings.Fields(sqlguard.Schema(r.dialect)), " ")
	for _, s := range r.block("tables") {
		if !strings.Contains(schema, s+";") {
			r.t.Errorf("the guard's schema has no\n%s", s)
		}
	}
	exec(r.t, r.db, "DROP TABLE coordd_fence")
	exec(r.t, r.db, "DROP TABLE coordd_fence_write")
	for range 2 { // the second time they are there
		for _, s := range r.block("tables") {
			if _, err := r.do(r.t.Context(), s, nil); err != nil {
				r.t.Fatal(err)
			}
		}
	}
}

// Fresh, the same token again, higher, lower.
func (r *reader) testFence() {
	r.writes(base+2, "never", false) // without a claim
	r.holds(base+2, base+2)
	r.writes(base+2, "a", true)
	r.holds(base+2, base+2)
	r.writes(base+2, "b", true)
	r.holds(base+4, base+4)
	r.holds(base+3, base+4)
	r.writes(base+2, "c", false)
	r.writes(base+3, "d", false)
	r.writes(base+4, "e", true)

	g := r.bench.guard(r.t)
	if err := g.WithinTx(r.as(r.t.Context(), base+3), nil, add); !errors.Is(err, guard.ErrStale) {
		r.t.Errorf("the guard under a lower token: got %v, want guard.ErrStale", err)
	}
	if err := g.WithinTx(r.as(r.t.Context(), base+5), nil, add); err != nil {
		r.t.Error(err)
	}
	r.writes(base+4, "f", false)
}

// A newer claim waits for an older transaction, which has passed the check.
func (r *reader) testClaimWaits() {
	newer := r.bench.reader(r.t)
	newer.manual = r.manual
	r.holds(base+10, base+10)
	fenced, err := r.transaction(base+10, "g", func() {
		ctx, cancel := context.WithTimeout(r.t.Context(), grace)
		defer cancel()
		if now, err := newer.claim(ctx, base+11); err == nil {
			r.t.Errorf("a newer one's claim did not wait for the transaction, and has made it %v", now)
		}
		_ = newer.on.Close() // a statement may still be under way on it
	})
	if err != nil || fenced {
		r.t.Errorf("the older one's transaction: refused: %v (%v)", fenced, err)
	}
	r.holds(base+12, base+12)
	r.writes(base+10, "h", false)
}

// What has come of a COMMIT is told by the mark, until a newer holder claims.
func (r *reader) testOutcome() {
	r.writes(base+12, "i", true)
	if now, write := r.outcome(base + 12); now != base+12 || write != "i" {
		r.t.Errorf("got %v, %q, want %v and the mark of the last transaction", now, write, base+12)
	}
	r.holds(base+13, base+13)
	if now, write := r.outcome(base + 12); now != base+13 || write != "" {
		r.t.Errorf("after a newer claim: got %v, %q, want %v and nothing", now, write, base+13)
	}
}

// row writes a row by the docs, and returns whether it was saved.
func (r *reader) row(body string, mine tokens.Token, write, previous string) (saved bool) {
	r.t.Helper()
	v := values{"id": "x", "body": body, "token": int64(mine), "write": write, "previous": previous}
	err := r.again(func() error {
		n, _, err := r.raise(r.t.Context(), r.block("row"), v)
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

// rowClaim claims a row, and returns what it then is.
func (r *reader) rowClaim(mine tokens.Token, write string) (body string, token tokens.Token, last string) {
	r.t.Helper()
	all, v := r.block("row-claim"), values{"id": "x", "token": int64(mine), "write": write}
	err := r.again(func() error {
		if _, err := r.do(r.t.Context(), all[0], v); err != nil {
			return err
		}
		return r.look(r.t.Context(), all[1], v, &body, &token, &last)
	})
	if err != nil {
		r.t.Error(err)
	}
	return body, token, last
}

func (r *reader) testRow() {
	exec(r.t, r.db, "DROP TABLE IF EXISTS document")
	exec(r.t, r.db, "CREATE TABLE document (id varchar(100) PRIMARY KEY, body varchar(100), last_fencing_token bigint, last_fencing_write varchar(64))")
	for _, s := range []struct {
		what            string
		body            string
		token           tokens.Token
		write, previous string
		want            bool
	}{
		{"fresh", "1", 5, "a", "", true},
		{"the same request again", "1", 5, "a", "", false},
		{"the same token, on top", "2", 5, "b", "a", true},
		{"a late copy of the own earlier one", "1", 5, "a2", "", false},
		{"higher", "3", 7, "c", "", true},
		{"lower", "4", 6, "d", "c", false},
		{"the greatest", "5", tokens.Max, "e", "c", true},
	} {
		if got := r.row(s.body, s.token, s.write, s.previous); got != s.want {
			r.t.Errorf("%s: saved: %v, want %v", s.what, got, s.want)
		}
	}
	exec(r.t, r.db, "UPDATE document SET last_fencing_token = NULL, last_fencing_write = NULL")
	if body, token, last := r.rowClaim(8, "f"); body != "5" || token != 8 || last != "f" {
		r.t.Errorf("a claim of a row without a token: got %q, %v, %q", body, token, last)
	}
	if _, token, last := r.rowClaim(7, "g"); token != 8 || last != "f" {
		r.t.Errorf("a lower claim: got %v, %q, want that of 8", token, last)
	}
	if !r.row("6", 8, "h", "f") || r.row("7", 7, "i", "h") {
		r.t.Error("after a claim its own write is saved, and a lower one is not")
	}
}

// A fence that is too high is lowered to the repairer's own token.
func (r *reader) testRepair() {
	ctx, wrong, mine := r.t.Context(), tokens.Max, base+20
	g := r.bench.guard(r.t)
	if err := g.Put(r.as(ctx, wrong), "cursor-"+r.scope, []byte("1")); err != nil {
		r.t.Fatal(err)
	}
	r.holds(mine, wrong)
	for _, block := range []string{"repair", "repair-documents"} {
		for _, s := range r.block(block) {
			v := values{"scope": r.scope, "mine": int64(mine), "wrong": int64(wrong), "write": cryptorand.Text()}
			if n, err := r.do(ctx, s, v); n != 1 || err != nil {
				r.t.Errorf("%s: changed %d rows (%v), want 1", s, n, err)
			}
		}
	}
	r.writes(wrong, "j", false)
	r.holds(mine-1, mine)
	restarted := r.bench.guard(r.t)
	if err := restarted.Put(r.as(ctx, mine+1), "cursor-"+r.scope, []byte("2")); err != nil {
		r.t.Errorf("the next holder: %v", err)
	}
	if err := g.Put(r.as(ctx, mine+2), "cursor-"+r.scope, []byte("3")); !errors.Is(err, guard.ErrStale) && !errors.Is(err, guard.ErrFenceLost) {
		r.t.Errorf("a process that was not restarted: got %v, want guard.ErrStale or ErrFenceLost", err)
	}
}
