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
	"strings"
	"sync"
	"unicode/utf16"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// fence accesses a scope's fence document, which holds the token and the write ID of the last
// batch. A claim preserves the write ID. The document is never deleted.
type fence struct {
	store    *store
	id       string
	parallel bool
	sem      chan struct{} // serializes this guard's batches, unless parallel is set

	mu        sync.Mutex // guards the fields below
	last      state      // last observed state
	creations []creation // oldest first
}

// creation records the fence state that a pending create expects.
type creation struct {
	write string
	prev  state
}

// maxCreations limits fence.creations, where failed creates accumulate. The oldest is evicted
// first, and would be resent with a newer condition.
const maxCreations = 1024

// state is the content of a fence. It is zero if the fence is missing.
type state struct {
	token tokens.Token
	write string
}

var _ items.Fence = (*fence)(nil)

func newFence(s *store, parallel bool) *fence {
	return &fence{store: s, id: fenceID(s.scope), parallel: parallel, sem: make(chan struct{}, 1)}
}

// Raise implements items.Fence.
func (f *fence) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	path, err := f.store.ensureChecked(ctx)
	if err != nil {
		return 0, err
	}

	err = f.patch(ctx, t)
	if isNotFound(err) {
		err = f.create(ctx, path, t)
	}

	switch code := status(err); {
	case err == nil:
		return t, nil
	case code == http.StatusPreconditionFailed:
		if current, err := f.fetch(ctx); err != nil || current.token > t {
			return current.token, err
		}
	case code != http.StatusConflict:
		return 0, err
	}
	return 0, fmt.Errorf("%w: the fence of %q: %w", guard.ErrBusy, f.store.scope, err)
}

// patch raises an existing fence and disables its expiry. The response includes the write ID, which
// the first batch needs.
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

// notAbove returns the condition that the fence is an integer from 1 to t and has no other scope,
// so that corrupt values and other leases' documents are not overwritten.
func (f *fence) notAbove(t tokens.Token) string {
	s := f.store
	return fmt.Sprintf("FROM c WHERE c.%s <= %d AND c.%[1]s >= 1 AND FLOOR(c.%[1]s) = c.%[1]s",
		s.fields.token, uint64(t)) +
		fmt.Sprintf(" AND (NOT IS_DEFINED(c.%s) OR IS_NULL(c.%[1]s) OR c.%[1]s = '' OR c.%[1]s = '%s')",
			s.fields.scope, escape(s.scope))
}

// escape encodes text for a string literal in a condition. The backslashes are doubled because the
// SDK copies the condition into JSON unchanged.
func escape(text string) string {
	var b strings.Builder
	for _, c := range utf16.Encode([]rune(text)) {
		if c < ' ' || c > '~' || strings.ContainsRune(`'"\`, rune(c)) {
			fmt.Fprintf(&b, `\\u%04x`, c)
		} else {
			b.WriteByte(byte(c))
		}
	}
	return b.String()
}

func (f *fence) create(ctx context.Context, path []string, t tokens.Token) error {
	s := f.store
	current := state{token: t, write: rand.Text()}
	doc := document{}
	doc.set(s.fields.token, uint64(current.token))
	doc.set(s.fields.scope, s.scope)
	doc.set(s.fields.write, current.write)
	doc.set(ttlField, forever)
	text, err := s.marshal(doc, f.id, path)
	if err != nil {
		return err
	}

	_, err = s.send(ctx, opClaim, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.CreateItem(ctx, s.partitionOf(f.id), text, nil)
	})
	if err == nil {
		f.remember(current)
	}
	return err
}

// Read implements items.Fence. It uses a no-op patch, because with session consistency a read can
// miss another process's claim. A corrupt fence fails the patch and is read for the error.
func (f *fence) Read(ctx context.Context) (tokens.Token, error) {
	if _, err := f.store.ensureChecked(ctx); err != nil {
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
		current, err := f.change(ctx, opRead, p)
		if status(err) == http.StatusPreconditionFailed {
			if _, readErr := f.fetch(ctx); readErr != nil {
				err = readErr
			}
		}
		switch {
		case isNotFound(err):
			return 0, nil
		case err == nil || isPermanent(err):
			return current.token, err
		}
		last = err
	}
	return 0, last
}

// isPermanent reports whether a retry would fail in the same way.
func isPermanent(err error) bool {
	return errs.IsAny(err, items.ErrRejected, guard.ErrNotSent, guard.ErrCorruptToken, guard.ErrScope)
}

// change patches the fence and returns its new state.
func (f *fence) change(ctx context.Context, op string, p azcosmos.PatchOperations) (state, error) {
	s := f.store
	r, err := s.send(ctx, op, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.PatchItem(ctx, s.partitionOf(f.id), f.id, p,
			&azcosmos.ItemOptions{EnableContentResponseOnWrite: true})
	})
	if err != nil {
		return state{}, err
	}
	return f.decodeAndRemember(r.Value)
}

func (f *fence) fetch(ctx context.Context) (state, error) {
	text, _, err := f.store.read(ctx, f.id)
	if err != nil || text == nil {
		return state{}, err
	}
	return f.decodeAndRemember(text)
}

// validWriteID prevents injection, because the SDK does not escape conditions.
var validWriteID = regexp.MustCompile(`^[A-Za-z0-9-]{0,64}$`)

// decodeAndRemember decodes the fence document and caches its state.
func (f *fence) decodeAndRemember(text []byte) (state, error) {
	s := f.store
	var doc document
	if err := json.Unmarshal(text, &doc); err != nil {
		return state{}, fmt.Errorf("decode the fence of %q: %w", s.scope, err)
	}

	meta, err := s.fields.meta(f.id, doc)
	switch {
	case err != nil:
		return state{}, err
	case meta.Scope != "" && meta.Scope != s.scope:
		return state{}, &guard.ScopeError{Key: f.id, Scope: s.scope, Stored: meta.Scope}
	case meta.Token == 0:
		return state{}, corruptField(f.id, s.fields.token, json.RawMessage("absent"))
	case !validWriteID.MatchString(meta.WriteID):
		return state{}, corruptField(f.id, s.fields.write, doc[s.fields.write])
	}

	current := state{token: meta.Token, write: meta.WriteID}
	f.remember(current)
	return current, nil
}

// remember caches the fence's state. An outdated write ID only costs the next batch a retry.
func (f *fence) remember(current state) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if current.token >= f.last.token {
		f.last = current
	}
}

// previous returns the cached state if it has token t, and otherwise reads the fence.
func (f *fence) previous(ctx context.Context, t tokens.Token) (state, error) {
	f.mu.Lock()
	current := f.last
	f.mu.Unlock()
	if current.token == t {
		return current, nil
	}
	return f.fetch(ctx)
}

// condition requires the fence to have prev's token and, if chained is set, its write ID.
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

// errMoved means that a batch's condition on the fence failed.
var errMoved = errors.New("fence has changed")

// request builds a batch from a patch of the fence and the operations that fill adds.
func (f *fence) request(condition, write string, fill func(*azcosmos.TransactionalBatch)) azcosmos.TransactionalBatch {
	var p azcosmos.PatchOperations
	p.SetCondition(condition)
	p.AppendSet("/"+f.store.fields.write, write)
	b := f.store.container.NewTransactionalBatch(f.store.partitionOf(f.id))
	b.PatchItem(f.id, p, nil)
	fill(&b)
	return b
}

// execute sends a batch that changes the fence to next, and returns the results of the caller's
// operations. errMoved and *OperationError mean that the request wrote nothing.
func (f *fence) execute(
	ctx context.Context, op string, next state, b azcosmos.TransactionalBatch,
) ([]azcosmos.TransactionalBatchResult, error) {
	ctx, attempts := items.CountAttempts(ctx, headerPartition)
	r, err := f.store.container.ExecuteTransactionalBatch(ctx, b, nil)
	if err = f.store.observe(op, r.RawResponse, err); err == nil {
		err = batchError(r)
	}
	if err != nil {
		return nil, attempts.WrapRetried(err)
	}
	f.remember(next)
	return r.OperationResults[min(1, len(r.OperationResults)):], nil
}

// transient lists the operation statuses for which a failed batch can be retried.
var transient = []int{
	http.StatusRequestTimeout, http.StatusGone, http.StatusTooManyRequests, statusRetryWith,
	http.StatusInternalServerError, http.StatusServiceUnavailable,
}

// batchError returns the cause of a failed batch, which the SDK does not report as an error.
func batchError(r azcosmos.TransactionalBatchResponse) error {
	if r.Success {
		return nil
	}

	for i, o := range r.OperationResults {
		switch code := int(o.StatusCode); {
		case code == http.StatusFailedDependency:
		case slices.Contains(transient, code):
			return fmt.Errorf("%w: batch operation %d failed with status %d", guard.ErrBusy, i-1, code)
		case i > 0:
			return &OperationError{Index: i - 1, StatusCode: code}
		case code == http.StatusNotFound || code == http.StatusPreconditionFailed:
			return errMoved
		default:
			return fmt.Errorf("%w: fence patch failed with status %d", items.ErrRejected, code)
		}
	}
	return errors.New("batch failed with status 207 but no failed operation")
}

// lock waits for this guard's other batches and returns the unlock function.
func (f *fence) lock(ctx context.Context) (func(), error) {
	if f.parallel {
		return func() {}, nil
	}
	select {
	case f.sem <- struct{}{}:
		return func() { <-f.sem }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: waiting for another batch: %w", guard.ErrBusy, context.Cause(ctx))
	}
}

// swap applies the single-document write that fill adds. The ETag deduplicates replacements. A
// create also depends on the fence's write ID, because a delayed copy could otherwise restore a
// document that Batch has deleted.
func (f *fence) swap(
	ctx context.Context, next items.Meta, creates bool, fill func(*azcosmos.TransactionalBatch),
) (string, error) {
	release, err := f.lock(ctx)
	if err != nil {
		return "", err
	}
	defer release()
	prev := state{token: next.Token}
	chained := creates && !f.parallel
	if chained {
		if prev, err = f.beforeCreation(ctx, next); err != nil {
			return "", err
		}
	}
	if prev.token != next.Token {
		return "", fmt.Errorf("%w: found %v", items.ErrFenceMismatch, prev.token)
	}

	request := f.request(f.condition(prev, chained), next.WriteID, fill)
	results, err := f.execute(ctx, opWrite, state{next.Token, next.WriteID}, request)
	switch {
	case err == nil:
		f.forgetCreation(next.WriteID)
		return versionOf(results), nil
	case errors.Is(err, errMoved):
		return "", f.mismatchError(ctx, next.Token, err)
	}

	failed, _ := errors.AsType[*OperationError](err)
	return "", swapError(failed.status(), err)
}

// beforeCreation returns the fence state that a create expects. It is the same for every resend,
// because a newer condition could restore a deleted document.
func (f *fence) beforeCreation(ctx context.Context, next items.Meta) (state, error) {
	if prev, again := f.pendingCreation(next.WriteID); again {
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

func (f *fence) pendingCreation(write string) (prev state, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, c := range f.creations {
		if c.write == write {
			return c.prev, true
		}
	}
	return state{}, false
}

func (f *fence) forgetCreation(write string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.creations = slices.DeleteFunc(f.creations, func(c creation) bool { return c.write == write })
}

// mismatchError explains a failed fence condition. If only the write ID changed, possibly by a copy
// of this write, it reports a conflict so that the document is read again.
func (f *fence) mismatchError(ctx context.Context, t tokens.Token, cause error) error {
	current, err := f.fetch(ctx)
	switch {
	case err != nil:
		return errors.Join(cause, err)
	case current.token != t:
		return fmt.Errorf("%w: found %v (%w)", items.ErrFenceMismatch, current.token, cause)
	}
	return fmt.Errorf("%w (%w)", &items.ConflictError{}, cause)
}

// versionOf returns the ETag of the first result, if any.
func versionOf(results []azcosmos.TransactionalBatchResult) string {
	if len(results) == 0 {
		return ""
	}
	return string(results[0].ETag)
}
