package runstore

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// format is the version of the JSON in all registers of this package.
const format = 1

// register connects a Go value to the place where it is stored. That is a register of the arbiter: a
// small value that all members share, and that they replace by compare-and-swap.
//
// Each stored type embeds a register. Store.read fills in both, the caller changes the value, and
// write stores it unless someone else has written since the read. A register serves one such cycle,
// and is not safe for concurrent use.
type register struct {
	Format int `json:"format"`

	key   string
	store arbiter.Store

	// stored is what was read. Its version is 0 if the register does not exist.
	stored arbiter.Register
	// afterWrite is the state that write has left, or has found in a conflict. It is zero if unknown.
	afterWrite arbiter.Register
	// damaged is set if the content is invalid. The embedding value may then be partly decoded.
	damaged bool
}

// read decodes the register with the given key into content, which embeds r. A missing or damaged
// register is not an error. If the caller has set r.stored, read decodes that and makes no call.
func (s *Store) read(ctx context.Context, key string, r *register, content any) error {
	store, err := s.cfg.Arbiter()
	if err != nil {
		return err
	}
	r.store = store
	r.key = key

	if r.stored.Version == 0 {
		if err := r.fetch(ctx); err != nil {
			return err
		}
	}

	// Decoding also sets r.Format.
	if r.exists() && !r.damaged {
		err := json.Unmarshal(r.stored.Data, content)
		r.damaged = err != nil || r.Format != format
	}
	if r.Format > format {
		return errs.Errorf(leases.ErrUnavailable, "register %s is from a later release; upgrade coordd", r.key)
	}

	r.Format = format // for the next write
	return nil
}

// fetch sets r.stored from the arbiter. Of a damaged register it keeps the version, so that a write
// can replace it.
func (r *register) fetch(ctx context.Context) error {
	stored, err := r.store.Load(ctx, r.key)
	if damage, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		r.stored = arbiter.Register{Version: damage.Version}
		r.damaged = true
		return nil
	}
	if err != nil {
		return unreachable(err)
	}

	r.stored = stored
	return nil
}

func (r *register) exists() bool { return r.stored.Version > 0 || r.damaged }

// write replaces the register with one conditional write (O4 in docs/design/protocol.md), unless its
// content already equals data. After arbiter.ErrConflict, the caller must read it again.
func (r *register) write(ctx context.Context, data []byte) error {
	if bytes.Equal(data, r.stored.Data) {
		return nil
	}

	update := arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: r.stored.Nonce, Data: data}
	err := r.store.CompareAndSwap(ctx, r.key, r.stored.Version, update)
	if conflict, ok := errors.AsType[*arbiter.ConflictError](err); ok {
		r.afterWrite = conflict.Found
		return err
	}
	if errors.Is(err, arbiter.ErrUnknown) {
		return errs.Errorf(leases.ErrUnknownOutcome, "the record may be written: %v", unreachable(err))
	}
	if err != nil {
		return unreachable(err)
	}

	r.afterWrite = arbiter.Register{Version: r.stored.Version + 1, Nonce: update.Nonce, Data: data}
	return nil
}

// isConflict reports whether a write failed because its register has changed since the read.
func isConflict(err error) bool { return errors.Is(err, arbiter.ErrConflict) }

// unreachable turns a failed arbiter call into the error for a client.
func unreachable(err error) error {
	// The register's key helps only if something else is stored under it.
	if !errors.Is(err, arbiter.ErrNotRegister) {
		err = arbiter.Cause(err)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the arbiter is too slow or down: %w", err)
	}

	return errs.Errorf(leases.ErrUnavailable,
		"cannot reach the run records: %v; run coordd arbiter check on a member's machine", err)
}

// encode returns the stored form of v.
func encode(v any) []byte {
	var data bytes.Buffer
	encoder := json.NewEncoder(&data)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(v) // the stored types have no values that JSON lacks

	return data.Bytes()
}

// truncate prepares a client's text for storage. It returns up to n bytes of s as valid UTF-8, with a
// space for each control character, because operators print the text in a terminal.
func truncate(s string, n int) string {
	valid := strings.ToValidUTF8(s[:min(len(s), n)], "")

	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, valid)
}

// toMillis returns the stored form of a time: Unix milliseconds, with 0 for the zero time.
func toMillis(t time.Time) int64 { return max(t.UnixMilli(), 0) }

// toTime is the inverse of toMillis.
func toTime(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

// scheduledMillis returns the stored form of the time that a key names, or 0 if it is not a time.
func scheduledMillis(key string) int64 { return toMillis(runs.ScheduledTime(key)) }
