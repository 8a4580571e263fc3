package cosmos

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"sync"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// fence is a scope's document in a partition: token, scope, and the write id of the newest
// batch. A claim changes the token and leaves the write id. Nothing deletes it.
type fence struct {
	store    *store
	id       string
	parallel bool
	turn     chan struct{} // one batch of this process at a time, unless parallel

	mu        sync.Mutex // guards what follows
	last      state      // as this process has seen it last
	creations []creation // the oldest first
}

// creation is a write of a document that was not there, and the fence on which it rests.
type creation struct {
	write string
	prev  state
}

// maxCreations bounds the creations that are remembered. Those that have failed stay, so the
// oldest goes first: a copy of one that is forgotten is sent under a newer condition.
const maxCreations = 1024

// state is what a fence says. The zero state is that of no fence.
type state struct {
	token tokens.Token
	write string
}

var _ items.Fence = (*fence)(nil)

func newFence(s *store, parallel bool) *fence {
	return &fence{store: s, id: fenceID(s.scope), parallel: parallel, turn: make(chan struct{}, 1)}
}

// Raise implements items.Fence.
func (f *fence) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	path, err := f.store.look(ctx)
	if err != nil {
		return 0, err
	}
	err = f.patch(ctx, t)
	if absent(err) {
		err = f.create(ctx, path, t)
	}
	switch code := status(err); {
	case err == nil:
		return t, nil
	case code == http.StatusPreconditionFailed:
		if now, err := f.look(ctx); err != nil || now.token > t {
			return now.token, err
		}
	case code != http.StatusConflict:
		return 0, err
	}
	return 0, fmt.Errorf("%w: the fence of %q: %w", guard.ErrBusy, f.store.scope, err)
}

// patch raises the token of the fence that is there, and has it never expire, whoever made
// it. Its answer has the whole of it, so that the write id is known that the first batch has
// to name.
func (f *fence) patch(ctx context.Context, t tokens.Token) error {
	s := f.store
	var p azcosmos.PatchOperations
	p.SetCondition(f.notAbove(t))
	p.AppendSet("/"+s.fields.token, uint64(t))
	p.AppendSet("/"+s.fields.scope, s.scope)
	p.AppendSet("/"+ttlField, forever)
	_, err := f.change(ctx, opClaim, p)
	return err
}

// notAbove is the condition that the fence has a token, and none above t. What is lower and no
// token, a fraction or a negative number, is left as it is.
func (f *fence) notAbove(t tokens.Token) string {
	return fmt.Sprintf("FROM c WHERE c.%s <= %d AND c.%[1]s >= 1 AND FLOOR(c.%[1]s) = c.%[1]s", f.store.fields.token, uint64(t))
}

// create makes the fence, which no time to live ends.
func (f *fence) create(ctx context.Context, path []string, t tokens.Token) error {
	s, now := f.store, state{token: t, write: rand.Text()}
	doc := document{}
	doc.set(s.fields.token, uint64(now.token))
	doc.set(s.fields.scope, s.scope)
	doc.set(s.fields.write, now.write)
	doc.set(ttlField, forever)
	text, err := s.place(doc, f.id, path)
	if err != nil {
		return err
	}
	_, err = s.send(ctx, opClaim, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.CreateItem(ctx, s.partitionOf(f.id), text, nil)
	})
	if err == nil {
		f.note(now)
	}
	return err
}

// Read implements items.Fence. It asks by a write that changes nothing: under session
// consistency a read may miss what another process has just written. What is no fence refuses
// the write, and is told as it is read then.
func (f *fence) Read(ctx context.Context) (tokens.Token, error) {
	if _, err := f.store.look(ctx); err != nil {
		return 0, err
	}
	var p azcosmos.PatchOperations
	p.SetCondition(f.notAbove(tokens.Max))
	p.AppendSet("/"+ttlField, forever)
	var last error
	for n := range backoff.MaxSends {
		if err := backoff.Resend(ctx, n, last); err != nil {
			return 0, err
		}
		now, err := f.change(ctx, opRead, p)
		if status(err) == http.StatusPreconditionFailed {
			if _, bad := f.look(ctx); bad != nil {
				err = bad
			}
		}
		switch {
		case absent(err):
			return 0, nil
		case err == nil || final(err):
			return now.token, err
		}
		last = err
	}
	return 0, last
}

// final reports whether another attempt to read would end in the same way.
func final(err error) bool {
	for _, e := range []error{items.ErrRejected, guard.ErrNotSent, guard.ErrCorruptToken, guard.ErrScope} {
		if errors.Is(err, e) {
			return true
		}
	}
	return false
}

// change patches the fence that is there, and returns what it is then.
func (f *fence) change(ctx context.Context, op string, p azcosmos.PatchOperations) (state, error) {
	s := f.store
	r, err := s.send(ctx, op, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.PatchItem(ctx, s.partitionOf(f.id), f.id, p, &azcosmos.ItemOptions{EnableContentResponseOnWrite: true})
	})
	if err != nil {
		return state{}, err
	}
	now, err := f.decode(r.Value)
	if err == nil {
		f.note(now)
	}
	return now, err
}

// look reads the fence.
func (f *fence) look(ctx context.Context) (state, error) {
	text, _, err := f.store.read(ctx, f.id)
	if err != nil || text == nil {
		return state{}, err
	}
	now, err := f.decode(text)
	if err == nil {
		f.note(now)
	}
	return now, err
}

// ids of writes are put into conditions, which the SDK does not quote.
var writeIDs = regexp.MustCompile(`^[A-Za-z0-9-]{0,64}$`)

func (f *fence) decode(text []byte) (state, error) {
	s := f.store
	var doc document
	if err := json.Unmarshal(text, &doc); err != nil {
		return state{}, fmt.Errorf("fence of %q: %w", s.scope, err)
	}
	stamp, err := s.fields.stamp(f.id, doc)
	switch {
	case err != nil:
		return state{}, err
	case stamp.Scope != "" && stamp.Scope != s.scope:
		return state{}, &guard.ScopeError{Key: f.id, Scope: s.scope, Stored: stamp.Scope}
	case stamp.Token == 0:
		return state{}, stored(f.id, s.fields.token, json.RawMessage("absent"))
	case !writeIDs.MatchString(stamp.WriteID):
		return state{}, stored(f.id, s.fields.write, doc[s.fields.write])
	}
	return state{token: stamp.Token, write: stamp.WriteID}, nil
}

// note takes down how the fence was seen. Of one token the newest sight counts; an outdated one
// costs the next batch a look.
func (f *fence) note(now state) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if now.token >= f.last.token {
		f.last = now
	}
}

// previous is what the fence is before a batch under t: as the last answer left it, or, if
// that was under another token, as it is read.
func (f *fence) previous(ctx context.Context, t tokens.Token) (state, error) {
	f.mu.Lock()
	now := f.last
	f.mu.Unlock()
	if now.token == t {
		return now, nil
	}
	return f.look(ctx)
}

// condition is that of a batch on the fence: it is at the batch's token and, in a chain,
// no batch has come since prev.
func (f *fence) condition(prev state, chained bool) string {
	is := fmt.Sprintf("FROM c WHERE c.%s = %d", f.store.fields.token, uint64(prev.token))
	switch {
	case !chained:
		return is
	case prev.write == "":
		return fmt.Sprintf("%s AND NOT IS_DEFINED(c.%s)", is, f.store.fields.write)
	}
	return fmt.Sprintf("%s AND c.%s = '%s'", is, f.store.fields.write, prev.write)
}

// errMoved: the fence was not as a batch's condition wants it.
var errMoved = errors.New("the fence has moved")

// request makes a batch: the patch of the fence that leaves the batch's write id in it, and
// the operations that fill adds.
func (f *fence) request(condition, write string, fill func(*azcosmos.TransactionalBatch)) azcosmos.TransactionalBatch {
	var p azcosmos.PatchOperations
	p.SetCondition(condition)
	p.AppendSet("/"+f.store.fields.write, write)
	b := f.store.container.NewTransactionalBatch(f.store.partitionOf(f.id))
	b.PatchItem(f.id, p, nil)
	fill(&b)
	return b
}

// try sends such a batch once, after which the fence is next, and returns what came of the
// operations behind the patch.
// errMoved and an *OperationError say that nothing was written.
func (f *fence) try(ctx context.Context, op string, next state, b azcosmos.TransactionalBatch) ([]azcosmos.TransactionalBatchResult, error) {
	ctx, attempts := items.CountAttempts(ctx, headerPartition)
	r, err := f.store.container.ExecuteTransactionalBatch(ctx, b, nil)
	if err = f.store.note(op, r.RawResponse, err); err == nil {
		err = failure(r)
	}
	if err != nil {
		return nil, attempts.Mark(err)
	}
	f.note(next)
	return r.OperationResults[min(1, len(r.OperationResults)):], nil
}

// transient answers say that nothing was done, and that it may be the next time.
var transient = []int{
	http.StatusRequestTimeout, http.StatusGone, http.StatusTooManyRequests, statusRetryWith,
	http.StatusInternalServerError, http.StatusServiceUnavailable,
}

// failure is why a batch that was answered was not carried out: the SDK has no error for it.
func failure(r azcosmos.TransactionalBatchResponse) error {
	if r.Success {
		return nil
	}
	for i, o := range r.OperationResults {
		switch code := int(o.StatusCode); {
		case code == http.StatusFailedDependency:
		case slices.Contains(transient, code):
			return fmt.Errorf("%w: operation %d of the batch: %d", guard.ErrBusy, i-1, code)
		case i > 0:
			return &OperationError{Index: i - 1, StatusCode: code}
		case code == http.StatusNotFound || code == http.StatusPreconditionFailed:
			return errMoved
		default:
			return fmt.Errorf("%w: the patch of the fence: %d", items.ErrRejected, code)
		}
	}
	return errors.New("the batch was answered with 207 and without a cause")
}

// take waits for this process's turn to send a batch, and returns what ends it.
func (f *fence) take(ctx context.Context) (func(), error) {
	if f.parallel {
		return func() {}, nil
	}
	select {
	case f.turn <- struct{}{}:
		return func() { <-f.turn }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: other batches of this guard: %w", guard.ErrBusy, context.Cause(ctx))
	}
}

// swap carries out a write of one document, which fill adds, as items.Store wants it. Its
// condition on the document's version lets at most one of its copies take effect. Only a
// creation is in the chain as well: a late one would find nothing again after a deletion
// by Batch.
func (f *fence) swap(ctx context.Context, next items.Meta, creates bool, fill func(*azcosmos.TransactionalBatch)) (string, error) {
	release, err := f.take(ctx)
	if err != nil {
		return "", err
	}
	defer release()
	prev, chained := state{token: next.Token}, creates && !f.parallel
	if chained {
		if prev, err = f.beforeCreation(ctx, next); err != nil {
			return "", err
		}
	}
	if prev.token != next.Token {
		return "", fmt.Errorf("%w: it is at %v", items.ErrFenceMismatch, prev.token)
	}
	request := f.request(f.condition(prev, chained), next.WriteID, fill)
	results, err := f.try(ctx, opWrite, state{next.Token, next.WriteID}, request)
	switch {
	case err == nil:
		f.created(next.WriteID)
		return versionOf(results), nil
	case errors.Is(err, errMoved):
		return "", f.refused(ctx, next.Token, err)
	}
	failed, _ := errors.AsType[*OperationError](err)
	return "", changed(failed.status(), err)
}

// beforeCreation is what the fence has to be for a creation, and for all copies of it: a
// later copy under a newer condition would make anew what a batch has deleted since.
func (f *fence) beforeCreation(ctx context.Context, next items.Meta) (state, error) {
	if prev, again := f.creating(next.WriteID); again {
		return prev, nil
	}
	prev, err := f.previous(ctx, next.Token)
	if err != nil {
		return prev, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.creations) == maxCreations {
		f.creations = f.creations[1:]
	}
	f.creations = append(f.creations, creation{next.WriteID, prev})
	return prev, nil
}

func (f *fence) creating(write string) (prev state, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, c := range f.creations {
		if c.write == write {
			return c.prev, true
		}
	}
	return state{}, false
}

func (f *fence) created(write string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.creations = slices.DeleteFunc(f.creations, func(c creation) bool { return c.write == write })
}

// refused is why the fence has refused a write. With another batch of the same token in
// between, a copy of the same write perhaps, the document is to be looked at anew.
func (f *fence) refused(ctx context.Context, t tokens.Token, refusal error) error {
	now, err := f.look(ctx)
	switch {
	case err != nil:
		return errors.Join(refusal, err)
	case now.token != t:
		return fmt.Errorf("%w: it is at %v (%w)", items.ErrFenceMismatch, now.token, refusal)
	}
	return fmt.Errorf("%w (%w)", &items.ConflictError{}, refusal)
}

// versionOf is the document's, of a batch of one operation; empty if it was not told.
func versionOf(results []azcosmos.TransactionalBatchResult) string {
	if len(results) == 0 {
		return ""
	}
	return string(results[0].ETag)
}
