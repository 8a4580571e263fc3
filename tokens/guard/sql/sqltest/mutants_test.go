package sqltest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

const (
	// unlockedLookup reads the commit marker without the exclusive lock.
	unlockedLookup guardtest.Mutant = "marker lookup without lock"
	// noEndCheck does not check whether the function ended its transaction.
	noEndCheck guardtest.Mutant = "no end check"
)

// mutant rewrites a guard's statements to introduce a bug.
type mutant struct {
	guardtest.Mutant
	dialect sqlguard.Dialect
	scope   string
	// read reads the scope's fence outside of all transactions.
	read func(scope string) tokens.Token
}

// Fragments that identify the statements to rewrite.
const (
	byWrite   = " AND last_fencing_write = "
	byAbsence = " AND COALESCE(last_fencing_write, '') = '' AND COALESCE(last_fencing_token, 0) = "
	readFence = "SELECT token FROM coordd_fence WHERE scope = "
)

func (m mutant) rewrite(ctx context.Context, s *statement) {
	holder, _ := guard.From(ctx, m.scope)
	switch m.Mutant {
	case guardtest.NoCondition:
		m.withoutCondition(s)
		if m.isFenceCheck(s.query) { // the check always passes
			m.passCheck(s, holder.Token)
		}
	case guardtest.ReadThenWrite:
		m.withoutCondition(s)
		if m.isFenceCheck(s.query) && m.read(m.scope) == holder.Token {
			m.passCheck(s, holder.Token)
			<-time.After(rand.N(3 * time.Millisecond)) // network latency
		}
	case guardtest.UnlockedFence:
		m.withoutLock(s)
	case unlockedLookup:
		s.query = strings.TrimSuffix(strings.TrimSuffix(s.query, " FOR UPDATE"), " FOR UPDATE OF f")
		s.query = strings.Replace(s.query, "pg_advisory_xact_lock(", "pg_try_advisory_xact_lock(", 1)
	case noEndCheck:
		s.done = strings.HasSuffix(s.query, "SAVEPOINT coordd_fence")
		s.query = strings.Replace(s.query, "txid_current_if_assigned() = $5::bigint", "$5::bigint > 0", 1)
	case guardtest.NoClaim:
		m.withoutClaim(s, holder.Token)
	case guardtest.NoWriteID:
		if i := strings.Index(s.query, byWrite); i > 0 {
			s.query = strings.Replace(s.query, byWrite, " AND last_fencing_token <= ", 1)
			s.args[len(s.args)-1].Value = s.args[1].Value
		}
	}
}

// isFenceCheck reports whether query is the first statement of a guarded transaction.
func (m mutant) isFenceCheck(query string) bool {
	return strings.Contains(query, "FROM coordd_guard(") || strings.HasSuffix(query, "LOCK IN SHARE MODE") ||
		strings.HasSuffix(query, "RETURNING token")
}

// passCheck replaces the fence check with a statement that accepts t.
func (m mutant) passCheck(s *statement, t tokens.Token) {
	s.query, s.args = fmt.Sprintf("SELECT %d", t), nil
	if m.dialect == sqlguard.PostgreSQL {
		s.query = "SELECT txid_current()"
	}
}

func (m mutant) withoutLock(s *statement) {
	switch {
	case !m.isFenceCheck(s.query):
	case m.dialect == sqlguard.PostgreSQL:
		// The function is called only to raise the error.
		s.query = "SELECT txid_current() WHERE CASE WHEN (" + readFence + "$1) = $2 THEN true" +
			" ELSE coordd_guard($1, $2) IS NOT NULL END"
	default:
		s.query = readFence + "?"
	}
}

// withoutCondition makes a document write unconditional.
func (m mutant) withoutCondition(s *statement) {
	for _, condition := range []string{byWrite, byAbsence} {
		if i := strings.Index(s.query, condition); i > 0 {
			s.query, s.args = s.query[:i], s.args[:len(s.args)-1]
		}
	}
	if strings.HasPrefix(s.query, "INSERT INTO suite_document ") {
		value, conflict := "excluded.%s", " ON CONFLICT (id) DO UPDATE SET "
		if m.dialect == sqlguard.MySQL {
			value, conflict = "VALUES(%s)", " ON DUPLICATE KEY UPDATE "
		}
		var set []string
		for _, column := range []string{"data", "last_fencing_token", "last_fencing_scope", "last_fencing_write"} {
			set = append(set, column+" = "+fmt.Sprintf(value, column))
		}
		s.query = strings.TrimSuffix(s.query, " ON CONFLICT (id) DO NOTHING") + conflict + strings.Join(set, ", ")
	}
}

// withoutClaim raises the fence only on writes, but lets claims and reads see it as raised.
func (m mutant) withoutClaim(s *statement, t tokens.Token) {
	greatest, conflict := "GREATEST",
		"ON CONFLICT (scope) DO UPDATE SET token = GREATEST(coordd_fence.token, excluded.token)"
	switch m.dialect {
	case sqlguard.MySQL:
		conflict = "ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token))"
	case sqlguard.SQLite:
		greatest, conflict = "MAX", "ON CONFLICT (scope) DO UPDATE SET token = MAX(coordd_fence.token, excluded.token)"
	}
	switch {
	case isClaim(s.query):
		s.done = true
	case m.isFenceCheck(s.query):
		s.before = []string{
			fmt.Sprintf("INSERT INTO coordd_fence (scope, token) VALUES ('%s', %d) %s", m.scope, t, conflict),
		}
	case strings.HasPrefix(s.query, readFence) && t != 0:
		s.query, s.args = fmt.Sprintf(
			"SELECT %s(COALESCE((SELECT token FROM coordd_fence WHERE scope = '%s'), 0), %d)", greatest, m.scope, t,
		), nil
	}
}
