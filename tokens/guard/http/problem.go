package httpguard

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

const types = "https://pkg.go.dev/github.com/coordd/coordd/tokens/guard/http#"

// The types of the problems, each the address of its own description.
const (
	// TypeMissing (428): the resource is guarded, and the request has no Fencing-Token.
	TypeMissing = types + "TypeMissing"
	// TypeMalformed (400): Fencing-Token is not one plain decimal number from 1 to 2⁵³−1, or
	// Fencing-Scope no name.
	TypeMalformed = types + "TypeMalformed"
	// TypeScope (400): the token is of another lease than the resource's, or the request
	// names nothing that has a lease.
	TypeScope = types + "TypeScope"
	// TypeStale (412): a greater token was admitted before; whoever sent this one does not
	// hold the lease any more.
	TypeStale = types + "TypeStale"
	// TypeState (503): it could not be found out whether the token is the newest. The request
	// may be sent again. If that does not help, the fence at the store is lost, malformed or
	// under another lease, and stays so until it is repaired: see Repair in docs/guides/guards.md.
	TypeState = types + "TypeState"
	// TypeDraining (503): requests of older tokens did not end as long as this one could wait.
	// It may be sent again.
	TypeDraining = types + "TypeDraining"
)

var kinds = map[string]struct {
	status int
	title  string
	is     error
}{
	TypeMissing:   {http.StatusPreconditionRequired, "A fencing token is required", guard.ErrNoToken},
	TypeMalformed: {http.StatusBadRequest, "The fencing token is malformed", guard.ErrInvalid},
	TypeScope:     {http.StatusBadRequest, "The fencing token is of another lease", guard.ErrScope},
	TypeStale:     {http.StatusPreconditionFailed, "The fencing token is stale", guard.ErrStale},
	TypeState:     {http.StatusServiceUnavailable, "The fencing token could not be checked", nil},
	TypeDraining:  {http.StatusServiceUnavailable, "Requests of older fencing tokens have not ended", nil},
}

// Problem is the body of a refusal (RFC 9457). The request was not carried out, unless it is
// Unknown.
type Problem struct {
	Type   string `json:"type"`
	Title  string `json:"title"`
	Status int    `json:"status"`
	Detail string `json:"detail,omitempty"`
	// Scope is the resource's lease, Offered the request's token, Seen the greatest admitted;
	// empty where it is not known.
	Scope   string `json:"scope,omitempty"`
	Offered string `json:"offered,omitempty"`
	Seen    string `json:"seen,omitempty"`
	// Unknown says that a write of the handler's may have been saved before a newer holder came.
	Unknown bool `json:"unknown,omitempty"`
}

func newProblem(kind, detail string) *Problem {
	return &Problem{Type: kind, Title: kinds[kind].title, Status: kinds[kind].status, Detail: detail}
}

func (p *Problem) Error() string {
	return fmt.Sprintf("%d %s: %s", p.Status, p.Title, p.Detail)
}

// Is matches guard.ErrNoToken (TypeMissing), ErrInvalid (TypeMalformed), ErrScope
// (TypeScope) and ErrStale (TypeStale).
func (p *Problem) Is(target error) bool { return target != nil && kinds[p.Type].is == target }

// problemOf is what the caller is told of an error. Errors of the state and the Scope stay
// inside.
func problemOf(f guard.Fence, err error) *Problem {
	var p *Problem
	var stale *guard.StaleError
	switch {
	case errors.As(err, &p):
		told := *p
		p = &told
	case errors.As(err, &stale):
		p = newProblem(TypeStale, (&guard.StaleError{Scope: stale.Scope, Offered: stale.Offered, Seen: stale.Seen}).Error())
		p.Seen = text(stale.Seen)
	case f.Scope == "" && errors.Is(err, guard.ErrInvalid):
		p = newProblem(TypeScope, err.Error())
	default:
		p = newProblem(TypeState, "it is not known whether a newer token was admitted; the request was not carried out and may be sent again; if that does not help, the service's fence has to be repaired")
	}
	p.Scope, p.Offered = f.Scope, text(f.Token)
	return p
}

func text(t tokens.Token) string {
	if t == 0 {
		return ""
	}
	return t.String()
}

const problemJSON = "application/problem+json"

func (p *Problem) write(w http.ResponseWriter) {
	h := w.Header()
	h.Set("Content-Type", problemJSON)
	h.Set("Cache-Control", "no-store")
	w.WriteHeader(p.Status)
	json.NewEncoder(w).Encode(p) // who does not take it is gone
}

// WriteError answers a request that was admitted as the middleware would, where the
// handler's own write was refused by a guard, and reports whether it did so: 412 (TypeStale)
// if the token of r's context is stale, also where Drain has ended it (context.Cause); 503
// (TypeState) if the fence was not to be trusted or reached. Both say that the request was not
// carried out, so it is for handlers that have changed nothing else. Other errors, of other
// leases or with an unknown outcome, are left to the handler; so are all after it has
// begun its answer.
func WriteError(w http.ResponseWriter, r *http.Request, err error) bool {
	f, ok := refusedUnder(r.Context(), err)
	if ok {
		p := problemOf(f, err)
		p.Unknown = errors.Is(err, guard.ErrUnknown)
		p.write(w)
	}
	return ok
}

// refusedUnder returns the fence that a guard's error is about, as far as it says, and whether
// it is one of ctx, and a refusal.
func refusedUnder(ctx context.Context, err error) (f guard.Fence, ok bool) {
	if stale, is := errors.AsType[*guard.StaleError](err); is {
		f, err = guard.From(ctx, stale.Scope)
		return f, err == nil && f.Token == stale.Offered
	}
	if errors.Is(err, guard.ErrUnknown) {
		return f, false
	}
	if lost, is := errors.AsType[*guard.FenceLostError](err); is {
		f, err = guard.From(ctx, lost.Scope)
		return f, err == nil
	}
	if other, is := errors.AsType[*guard.ScopeError](err); is {
		f, err = guard.From(ctx, other.Scope)
		return f, err == nil
	}
	for _, known := range []error{guard.ErrCorruptToken, guard.ErrBusy, guard.ErrNotSent} {
		ok = ok || errors.Is(err, known)
	}
	return f, ok
}

// maxProblem bounds what ErrorFromResponse reads of a body, in bytes.
const maxProblem = 64 << 10

// ErrorFromResponse returns the refusal that a response is, and nil if it is none of this package's: a
// 412 of If-Match too is left to the caller. A stale token is a *guard.StaleError, all
// else a *Problem; nothing was carried out, unless it is guard.ErrUnknown. The answer to HEAD
// has no body, so its status is all there is.
//
// It reads at most 64 KiB of the body, and puts back what it has read. Closing it remains
// the caller's.
func ErrorFromResponse(resp *http.Response) error {
	media, _, err := mime.ParseMediaType(resp.Header.Get("Content-Type"))
	if err != nil || media != problemJSON || resp.Body == nil {
		return nil
	}
	read, readErr := io.ReadAll(io.LimitReader(resp.Body, maxProblem))
	resp.Body = &putBack{io.MultiReader(bytes.NewReader(read), resp.Body), resp.Body}
	var p Problem
	if readErr != nil || json.Unmarshal(read, &p) != nil {
		return nil
	}
	kind, ours := kinds[p.Type]
	switch {
	case !ours || kind.status != resp.StatusCode:
		return nil
	case p.Type == TypeStale:
		// What is no number stays 0, which says that it is not known.
		offered, _ := tokens.Parse(p.Offered)
		seen, _ := tokens.Parse(p.Seen)
		return &guard.StaleError{Scope: p.Scope, Offered: offered, Seen: seen, Unknown: p.Unknown}
	}
	return &p
}

// putBack is a body whose beginning was read already.
type putBack struct {
	io.Reader
	io.Closer
}
