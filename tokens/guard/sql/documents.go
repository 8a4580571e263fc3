package sqlguard

import (
	"context"
	"database/sql"
	"errors"
	"strings"

	"github.com/coordd/coordd/tokens/guard/items"
)

// documents implements items.Store on the document table. A tombstone has NULL data.
type documents struct{ *Guard }

// Load implements items.Store.
func (s documents) Load(ctx context.Context, key string) (found items.Item, err error) {
	err = s.withRetry(ctx, func() (err error) {
		found, err = s.load(ctx, key)
		return err
	})
	return found, err
}

func (s documents) load(ctx context.Context, key string) (items.Item, error) {
	var token any
	var scope, write sql.NullString
	found := items.Item{Exists: true}
	row := s.db.QueryRowContext(ctx, s.sql.load, s.dialect.text(key))
	switch err := row.Scan(&token, &scope, &write, &found.Deleted, &found.Data); {
	case errors.Is(err, sql.ErrNoRows):
		return items.Item{}, nil
	case err != nil:
		return items.Item{}, err
	}

	found.Scope = scope.String
	found.WriteID = write.String
	if token == nil { // written without a guard
		return found, nil
	}

	var err error
	found.Token, err = parseToken(key, s.Field, token)
	return found, err
}

// Swap implements items.Store with a guarded transaction.
func (s documents) Swap(ctx context.Context, w items.Swap) (string, error) {
	if err := s.checkNotNested(ctx); err != nil {
		return "", err
	}

	tx, err := s.begin(ctx, nil, w.Next.Token)
	if moved := (*movedError)(nil); errors.As(err, &moved) {
		return "", items.ErrFenceMismatch
	} else if err != nil {
		return "", s.dialect.uncommitted(err)
	}
	defer func() { _ = tx.Rollback() }()
	written, err := s.write(ctx, tx, w)
	switch {
	case err != nil:
		return "", s.dialect.uncommitted(err)
	case !written:
		return "", &items.ConflictError{}
	case ctx.Err() != nil:
		return "", s.dialect.uncommitted(context.Cause(ctx))
	}

	err = tx.Commit()
	if s.dialect.classify(err) == busy || strings.HasPrefix(sqlState(err), "23") { // a deferred constraint
		err = s.dialect.wrap(err)
	}
	return "", err
}

// write executes a swap and reports whether the row matched w.Prev.
func (s documents) write(ctx context.Context, tx *transaction, w items.Swap) (bool, error) {
	var data any // NULL
	if !w.Next.Deleted {
		data = append([]byte{}, w.Next.Data...)
	}

	args := []any{
		data, int64(w.Next.Token), s.dialect.text(w.Next.Scope), s.dialect.text(w.Next.WriteID), s.dialect.text(w.Key),
	}

	switch {
	case w.Prev.WriteID != "":
		return changed(tx.ExecContext(ctx, s.sql.replace, append(args, s.dialect.text(w.Prev.WriteID))...))
	case w.Prev.Exists:
		return changed(tx.ExecContext(ctx, s.sql.replaceLegacy, append(args, int64(w.Prev.Token))...))
	}

	inserted, err := changed(tx.ExecContext(ctx, s.sql.insert, args...))
	if s.dialect.isDuplicate(err) {
		return false, nil
	}
	return inserted, err
}

// changed reports whether a statement affected a row. Every statement writes a new ID, so MySQL's
// count does not depend on clientFoundRows.
func changed(r sql.Result, err error) (bool, error) {
	if err != nil {
		return false, err
	}
	n, err := r.RowsAffected()
	return n > 0, err
}
