package cosmos

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// OperationError is a batch that was not carried out since one of its operations failed.
// Nothing was written, unless the error is guard.ErrUnknown as well: then a copy of the
// batch may still be under way.
type OperationError struct {
	// Index is the operation's among the caller's, from 0.
	Index int
	// StatusCode is the store's: 404 where there is no such document, 409 where there is one
	// already, 412 where it is not the one that was named.
	StatusCode int
}

func (e *OperationError) Error() string {
	return fmt.Sprintf("operation %d of the batch failed, and nothing was written: %d %s", e.Index, e.StatusCode, http.StatusText(e.StatusCode))
}

// status is 0 of no error.
func (e *OperationError) status() int {
	if e == nil {
		return 0
	}
	return e.StatusCode
}

// Batch carries out the operations that fill adds to a transactional batch of the guard's
// partition, all or none, and only while the fence is at ctx's token. It claims first, once
// per token; then it is one request, and no read. fill adds at most 99 operations, and
// leaves the fence's document alone. It may be called again, by this goroutine, and must
// not call the guard.
//
// The fence is patched in the same transaction, on the condition that it is at the token and
// that no batch has come since the last one of which this process knows (see Parallel). So
// a late copy of a batch is refused once another one was carried out, and what came of a
// batch without an answer is seen in the fence: it was carried out if its write id is there;
// if the one before it still is, the same batch is sent again, up to 6 times. Where another
// process of the same holder came between, fill is called for another attempt, up to 100
// times, then ErrBusy.
//
// Errors: those of Claim; an *OperationError; ErrBusy; ErrUnknown, also beside ErrStale; what
// the store refuses for another reason, more than 100 operations for one: the SDK does not
// tell how many were added. Unless it is ErrUnknown nothing was written. There is no Batch
// with PerDocument.
func (g *Guard) Batch(ctx context.Context, fill func(*azcosmos.TransactionalBatch)) error {
	if g.Err == nil && g.store.fence == nil {
		return &guard.InvalidError{Field: "option", Value: "PerDocument", Want: "Partition: a batch is of one partition, with the fence in it"}
	}
	if err := g.Claim(ctx); err != nil {
		return err
	}
	f, err := guard.From(ctx, g.Scope())
	if err != nil {
		return err
	}
	release, err := g.store.fence.take(ctx)
	if err != nil {
		return err
	}
	defer release()
	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return err
		}
		if last = g.store.fence.attempt(ctx, f.Token, fill); !errors.Is(last, errOvertaken) {
			return last
		}
	}
	return fmt.Errorf("%w: other batches of %q, %d attempts", guard.ErrBusy, g.Scope(), backoff.MaxConflicts)
}

// errOvertaken: another batch of the same token came before, and nothing was written.
var errOvertaken = errors.New("another batch came before")

// batch is one attempt to carry out a caller's batch. All copies of it are the same.
type batch struct {
	fence    *fence
	prev     state // of the fence, on which it rests
	write    string
	request  azcosmos.TransactionalBatch
	doubtful bool // a copy may have been carried out, or still may be
}

// attempt makes a batch of what fill adds, and sends it until it is certain what has come
// of it.
func (f *fence) attempt(ctx context.Context, t tokens.Token, fill func(*azcosmos.TransactionalBatch)) error {
	prev, err := f.previous(ctx, t)
	if err != nil {
		return err
	}
	b := batch{fence: f, prev: prev, write: rand.Text()}
	if prev.token != t {
		b.prev.token = t
		return b.judge(prev)
	}
	b.request = f.request(f.condition(prev, !f.parallel), b.write, fill)
	var last error
	for n := range backoff.MaxSends {
		if err := backoff.Resend(ctx, n, last); err != nil {
			return b.unknown(err)
		}
		var again bool
		if again, last = b.send(ctx); !again {
			return last
		}
	}
	return b.unknown(fmt.Errorf("%d requests: %w", backoff.MaxSends, last))
}

// send sends once, and says whether to do so again.
func (b *batch) send(ctx context.Context) (again bool, err error) {
	_, err = b.fence.try(ctx, opBatch, state{b.prev.token, b.write}, b.request)
	_, failed := errors.AsType[*OperationError](err)
	passing := errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent) && b.doubtful
	settled := failed || errors.Is(err, items.ErrRejected) || errors.Is(err, guard.ErrNotSent)
	repeated := errors.Is(err, items.ErrRetried)
	switch {
	case err == nil:
		return false, nil
	case passing && !repeated:
		return true, err
	case settled && !repeated:
		return false, b.unknown(err)
	}
	b.doubtful = b.doubtful || repeated || !errors.Is(err, errMoved)
	now, lookErr := b.fence.look(ctx)
	switch {
	case lookErr == nil && now.write == b.write:
		return false, nil
	case lookErr != nil && b.doubtful && !b.fence.parallel:
		return true, fmt.Errorf("%w, and the fence could not be read: %w", err, lookErr)
	case lookErr != nil:
		return false, b.unknown(fmt.Errorf("%w, and could not be read: %w", err, lookErr))
	case b.doubtful && now == b.prev && !b.fence.parallel:
		return true, err
	case failed && now.token == b.prev.token:
		return false, b.unknown(err)
	}
	return false, b.judge(now)
}

// judge tells what has come of the batch by where the fence is now.
func (b *batch) judge(now state) error {
	scope, token := b.fence.store.scope, b.prev.token
	switch {
	case now.write == b.write: // claims leave it
		return nil
	case now.token > token:
		return &guard.StaleError{Scope: scope, Offered: token, Seen: now.token, Unknown: b.doubtful}
	case now.token < token:
		return b.unknown(&guard.FenceLostError{Scope: scope, Claimed: token, Found: now.token})
	case b.doubtful:
		return fmt.Errorf("%w: no answer to a batch of %q, and it cannot be seen whether it came before the newest one", guard.ErrUnknown, scope)
	}
	return errOvertaken
}

// unknown is err, as it is told where a copy may have been carried out. What says that nothing
// was changed is then only its text.
func (b *batch) unknown(err error) error {
	if !b.doubtful {
		return err
	}
	if errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent) || errors.Is(err, items.ErrRejected) {
		err = errors.New(err.Error())
	}
	return fmt.Errorf("%w: a batch of %q: %w", guard.ErrUnknown, b.fence.store.scope, err)
}
