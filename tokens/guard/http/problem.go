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

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

const typePrefix = "https://pkg.go.dev/github.com/coordd/coordd/tokens/guard/http#"

// Problem types. Each is the URL of its documentation.
const (
	// TypeMissing (428) means that the request has no Fencing-Token.
	TypeMissing = typePrefix + "TypeMissing"
	// TypeMalformed (400) means that Fencing-Token or Fencing-Scope is invalid or repeated.
	TypeMalformed = typePrefix + "TypeMalformed"
	// TypeScope (400) means that the token is for another lease, or the resource has no lease.
	TypeScope = typePrefix + "TypeScope"
	// TypeStale (412) means that a higher token was accepted, so the caller has lost the lease.
	TypeStale = typePrefix + "TypeStale"
	// TypeState (503) means that the token could not be checked. Retry the request. If the error
	// persists, see https://github.com/coordd/coordd/blob/main/docs/reference/guards.md#repair.
	TypeState = typePrefix + "TypeState"
	// TypeDraining (503) means that older requests did not finish in time. Retry the request.
	TypeDraining = typePrefix + "TypeDraining"
)

var kinds = map[string]struct {
	status int
	title  string
	is     error
}{
	TypeMissing:   {http.StatusPreconditionRequired, "A fencing token is required", guard.ErrNoToken},
	TypeMalformed: {http.StatusBadRequest, "The fencing token is malformed", guard.ErrInvalid},
	TypeScope:     {http.StatusBadRequest, "The fencing token is for another lease", guard.ErrScope},
	TypeStale:     {http.StatusPreconditionFailed, "The fencing token is stale", guard.ErrStale},
	TypeState:     {http.StatusServiceUnavailable, "The fencing token could not be checked", nil},
	TypeDraining:  {http.StatusServiceUnavailable, "Requests with older fencing tokens are still running", nil},
}

// Problem is the body of a rejection (RFC 9457). The request had no effect unless Unknown is set.
type Problem struct {
	Type   string `json:"type"`
	Title  string `json:"title"`
	Status int    `json:"status"`
	Detail string `json:"detail,omitempty"`
	// Scope is the resource's lease, Offered is the request's token, and Seen is the highest
	// accepted token. Each is empty if unknown.
	Scope   string `json:"scope,omitempty"`
	Offered string `json:"offered,omitempty"`
	Seen    string `json:"seen,omitempty"`
	// Unknown is set if the handler's write may have been applied before the newer claim.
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
func (p *Problem) Is(target error) bool { return target != nil && errors.Is(kinds[p.Type].is, target) }

// problemOf converts err to a response. It hides internal errors of the State and Scope.
func problemOf(f guard.Fence, err error) *Problem {
	var p *Problem
	var stale *guard.StaleError
	switch {
	case errors.As(err, &p):
		p = new(*p)
	case errors.As(err, &stale):
		p = newProblem(TypeStale,
			(&guard.StaleError{Scope: stale.Scope, Offered: stale.Offered, Seen: stale.Seen}).Error())
		p.Seen = formatToken(stale.Seen)
	case f.Scope == "" && errors.Is(err, guard.ErrInvalid):
		p = newProblem(TypeScope, err.Error())
	default:
		p = newProblem(TypeState,
			"the request was not processed, retry it; if this persists, the service's fence needs repair")
	}

	p.Scope, p.Offered = f.Scope, formatToken(f.Token)
	return p
}

func formatToken(t tokens.Token) string {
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
	json.NewEncoder(w).Encode(p) // fails only if the client is gone
}

// WriteError lets a handler respond to a guard error as the middleware would, and reports whether
// it wrote a response. It sends TypeStale if the request's token is stale, including Drain's
// cancellation cause, and TypeState if the fence is unreachable or damaged. It ignores other
// errors, such as those of other leases or a plain guard.ErrUnknown.
//
// Both responses say that the request had no effect. Call it only if the handler has changed
// nothing else and has not started its response.
func WriteError(w http.ResponseWriter, r *http.Request, err error) bool {
	f, ok := rejectedFence(r.Context(), err)
	if ok {
		p := problemOf(f, err)
		p.Unknown = errors.Is(err, guard.ErrUnknown)
		p.write(w)
	}
	return ok
}

// rejectedFence reports whether WriteError handles err, and returns the fence if err names one.
func rejectedFence(ctx context.Context, err error) (f guard.Fence, ok bool) {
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
	return f, errs.IsAny(err, guard.ErrCorruptToken, guard.ErrBusy, guard.ErrNotSent)
}

// maxProblem limits how many bytes ErrorFromResponse reads.
const maxProblem = 64 << 10

// ErrorFromResponse returns a *guard.StaleError or a *Problem if resp is a rejection by this
// package. It returns nil for other responses, including a 412 from If-Match and any response to
// HEAD. A rejected request had no effect unless the error matches guard.ErrUnknown.
//
// It reads at most 64 KiB and restores resp.Body, which the caller must still close.
func ErrorFromResponse(resp *http.Response) error {
	media, _, err := mime.ParseMediaType(resp.Header.Get("Content-Type"))
	if err != nil || media != problemJSON || resp.Body == nil {
		return nil
	}

	read, readErr := io.ReadAll(io.LimitReader(resp.Body, maxProblem))
	resp.Body = &replayBody{io.MultiReader(bytes.NewReader(read), resp.Body), resp.Body}
	var p Problem
	if readErr != nil || json.Unmarshal(read, &p) != nil {
		return nil
	}

	kind, ours := kinds[p.Type]
	switch {
	case !ours || kind.status != resp.StatusCode:
		return nil
	case p.Type == TypeStale:
		// A malformed token is reported as 0 (unknown).
		offered, _ := tokens.Parse(p.Offered)
		seen, _ := tokens.Parse(p.Seen)
		return &guard.StaleError{Scope: p.Scope, Offered: offered, Seen: seen, Unknown: p.Unknown}
	}
	return &p
}

// replayBody replays the consumed start of a body before the rest.
type replayBody struct {
	io.Reader
	io.Closer
}
