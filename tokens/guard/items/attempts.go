package items

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http/httptrace"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/coordd/coordd/tokens/guard"
)

// ErrRetried is joined to the error of a swap that a client library had sent before by
// itself, without an answer: the error tells what came of the last copy, an earlier one
// may have been saved.
var ErrRetried = errors.New("sent before, without an answer")

// Attempts counts how often a request is sent under one context, by any client that is made
// of net/http. It is how a store learns of the repeats that an SDK makes silently.
type Attempts struct{ n atomic.Int64 }

// CountAttempts returns a context to make one call with, and the counter of what is sent under it:
// of the requests that have one of headers, and none has two. Whatever else an SDK sends
// under that context is not counted: it fetches credentials, or asks where the store is.
func CountAttempts(ctx context.Context, headers ...string) (context.Context, *Attempts) {
	a := new(Attempts)
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		WroteHeaderField: func(name string, _ []string) {
			if slices.ContainsFunc(headers, func(h string) bool { return strings.EqualFold(h, name) }) {
				a.n.Add(1)
			}
		},
	}), a
}

// Mark joins ErrRetried to err, unless it is certain that only one copy was sent, the one
// that err tells of. A transport of the caller's that hides what it sends leaves that
// uncertain.
func (a *Attempts) Mark(err error) error {
	sent, told := a.n.Load(), int64(1)
	if errors.Is(err, guard.ErrNotSent) {
		told = 0
	}
	if err == nil || sent == told {
		return err
	}
	return fmt.Errorf("%w (%w)", err, ErrRetried)
}

// IsConnectError reports whether err, of a client that is made of net/http, says that there was
// no connection to send a request on: a store tells it as guard.ErrNotSent.
func IsConnectError(err error) bool {
	if op, ok := errors.AsType[*net.OpError](err); ok && (op.Op == "dial" || op.Op == "proxyconnect") {
		return true
	}
	_, unknown := errors.AsType[*net.DNSError](err)
	_, distrusted := errors.AsType[*tls.CertificateVerificationError](err)
	return unknown || distrusted
}
