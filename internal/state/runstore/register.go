package runstore

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// format is the version of the JSON in all registers of this package.
const format = 1

// register is the result of a read, and what is needed to replace it. Each stored type embeds it.
type register struct {
	Format int `json:"format"`

	key     string
	store   arbiter.Store
	stored  arbiter.Register
	next    arbiter.Register // the state that write left or found, if it knows one
	damaged bool             // the content is invalid, and may be partly decoded
}

// read decodes a register into content, which embeds r. A missing or damaged register is not an error. If
// r.stored is set, read uses that instead of the arbiter.
func (s *Store) read(ctx context.Context, key string, r *register, content any) (err error) {
	if r.store, err = s.cfg.Arbiter(); err != nil {
		return err
	}

	r.key = key
	if r.stored.Version == 0 {
		r.stored, err = r.store.Load(ctx, r.key)
	}
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		r.stored = arbiter.Register{Version: d.Version}
		r.damaged = true
	} else if err != nil {
		return unreachable(err)
	} else if r.exists() {
		r.damaged = json.Unmarshal(r.stored.Data, content) != nil || r.Format != format
	}
	if r.Format > format {
		return errs.Errorf(leases.ErrUnavailable, "register %s is from a later release; upgrade coordd", r.key)
	}

	r.Format = format
	return nil
}

func (r *register) exists() bool { return r.stored.Version > 0 || r.damaged }

// write replaces the register with one conditional write (O4), unless data is what it holds. After
// arbiter.ErrConflict, the caller must read it again.
func (r *register) write(ctx context.Context, data []byte) error {
	if bytes.Equal(data, r.stored.Data) {
		return nil
	}

	w := arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: r.stored.Nonce, Data: data}
	err := r.store.CompareAndSwap(ctx, r.key, r.stored.Version, w)
	switch conflict, lost := errors.AsType[*arbiter.ConflictError](err); {
	case err == nil:
		r.next = arbiter.Register{Version: r.stored.Version + 1, Nonce: w.Nonce, Data: data}
		return nil
	case lost:
		r.next = conflict.Found
		return err
	case errors.Is(err, arbiter.ErrUnknown):
		return errs.Errorf(leases.ErrUnknownOutcome, "the record may be written: %v", unreachable(err))
	default:
		return unreachable(err)
	}
}

func encode(v any) []byte {
	var data bytes.Buffer
	e := json.NewEncoder(&data)
	e.SetEscapeHTML(false)
	_ = e.Encode(v) // it has only strings and numbers
	return data.Bytes()
}

func unreachable(err error) error {
	if !errors.Is(err, arbiter.ErrNotRegister) { // otherwise the key matters
		err = arbiter.Cause(err)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the arbiter is too slow or down: %w", err)
	}
	return errs.Errorf(leases.ErrUnavailable,
		"cannot reach the run records: %v; run coordd arbiter check on a member's machine", err)
}
