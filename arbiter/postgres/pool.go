package postgres

import (
	"context"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/internal/remote"
)

const (
	// A pool starts with minConns. It then gets a size with which usualMembers take half of the server's limit.
	minConns, maxConns = 2, 16
	usualMembers       = 4
	// resizeInterval is how often a store in use reads that limit.
	resizeInterval = time.Minute

	serverLimitSQL = `SELECT current_setting('max_connections')`
	// ownLimitSQL also applies the limits of the role and the database, which shared plans set.
	ownLimitSQL = `SELECT least(current_setting('max_connections')::int,
		(SELECT nullif(rolconnlimit, -1) FROM pg_roles WHERE rolname = session_user),
		(SELECT nullif(datconnlimit, -1) FROM pg_database WHERE datname = current_database()))::text`
	// availableSQL counts the server's connections that are neither reserved nor used by other programs.
	availableSQL = `SELECT (current_setting('max_connections')::int
		- current_setting('superuser_reserved_connections')::int
		- coalesce(current_setting('reserved_connections', true)::int, 0) - count(*))::text
		FROM pg_stat_activity WHERE datname IS NOT NULL AND application_name <> current_setting('application_name')`

	codeNoPrivilege = "42501"
)

// poolSize returns the pool's size for a server that allows limit connections.
func (s *Store) poolSize(limit int) int {
	if s.fixedSize > 0 {
		return s.fixedSize
	}
	return min(max(limit/(2*usualMembers), minConns), maxConns)
}

// followLimit adapts the pool's size to the server's limit until ctx ends. It sends no request while
// the store is unused or failing.
func (s *Store) followLimit(ctx context.Context) {
	for due := time.Now(); ; {
		select {
		case <-ctx.Done():
			return
		case <-s.used:
		}
		if time.Now().Before(due) {
			continue
		}
		due = time.Now().Add(resizeInterval)
		if err := s.resize(ctx); err != nil {
			s.calls.Log.Debug("cannot resize the connection pool", "store", s.calls.Name, "err", err)
			due = time.Now().Add(time.Second)
		}
	}
}

// resize replaces the pool, because pgxpool has a fixed size. Calls that wait for the old pool retry.
func (s *Store) resize(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, remote.AdminTimeout)
	defer cancel()
	limit, err := s.connectionLimit(ctx)
	config := s.pool.Load().Config()
	size := int32(s.poolSize(limit))
	if err != nil || size == config.MaxConns {
		return err
	}

	config.MaxConns = size
	next, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return err
	}
	// Calls should not wait for a login. If the server is full, a smaller pool is needed all the more.
	if conn, err := next.Acquire(ctx); err == nil {
		conn.Release()
	} else if size > s.pool.Load().Config().MaxConns {
		next.Close()
		return err
	}

	s.pool.Swap(next).Close()
	return nil
}

// connectionLimit returns the lowest limit of the server, the database and the role.
func (s *Store) connectionLimit(ctx context.Context) (int, error) {
	limit, err := s.queryInt(ctx, ownLimitSQL)
	if hasCode(err, codeNoPrivilege) { // some providers hide the catalogs
		return s.queryInt(ctx, serverLimitSQL)
	}
	return limit, err
}

// queryInt runs a query that always returns one number, as text.
func (s *Store) queryInt(ctx context.Context, sql string) (int, error) {
	query := &statement{sql: sql}
	if err := s.calls.Admin(ctx, s.transaction(query)); err != nil {
		return 0, err
	}
	return strconv.Atoi(string(query.result.Rows[0][0]))
}

// checkConnections compares what a usual cluster needs with what the server has left for it.
func (s *Store) checkConnections(ctx context.Context) check.Finding {
	const name = "connections"
	limit, err := s.connectionLimit(ctx)
	if err != nil {
		return check.Warn(name, "cannot read the limit: %v", err)
	}

	available, err := s.queryInt(ctx, availableSQL)
	if err != nil {
		return check.Warn(name, "cannot count them: %v", err)
	}

	const summary = "%d members and a command need up to %d (%d each), and %d are available"
	size := s.poolSize(limit)
	need, available := (usualMembers+1)*size, max(min(available, limit), 0)
	if need > available {
		return check.Warn(name, summary+"; raise the server's limit, or lower pool_max_conns in the URL",
			usualMembers, need, size, available)
	}
	return check.Pass(name, summary, usualMembers, need, size, available)
}
