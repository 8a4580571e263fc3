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

// ErrRetried marks the error of a swap that the client library retried. The error describes the
// last attempt, and an earlier one may have been applied.
var ErrRetried = errors.New("retried by the client library")

// Attempts counts the requests that a net/http client sends, to detect an SDK's silent retries.
type Attempts struct {
	n          atomic.Int64
	connecting atomic.Bool // the last request that was traced did not get a connection
}

// CountAttempts returns a context for one SDK call and a counter of the requests sent with it. It
// counts only requests with one of the given headers, which excludes credential and discovery
// requests. A request must not have more than one of them.
func CountAttempts(ctx context.Context, headers ...string) (context.Context, *Attempts) {
	a := new(Attempts)
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { a.connecting.Store(true) },
		GotConn: func(httptrace.GotConnInfo) { a.connecting.Store(false) },
		WroteHeaderField: func(name string, _ []string) {
			if slices.ContainsFunc(headers, func(h string) bool { return strings.EqualFold(h, name) }) {
				a.n.Add(1)
			}
		},
	}), a
}

// WrapRetried adds ErrRetried to a non-nil err unless it certainly describes the only attempt. With a
// custom transport that ignores httptrace, every network error or response counts as retried.
func (a *Attempts) WrapRetried(err error) error {
	sent := a.n.Load()
	expected := int64(1)
	if errors.Is(err, guard.ErrNotSent) {
		expected = 0
	}
	// A trace that missed the failed connection may also have missed an earlier request.
	hidden := IsConnectError(err) && !a.connecting.Load()
	if err == nil || sent == expected && !hidden {
		return err
	}
	return fmt.Errorf("%w (%w)", err, ErrRetried)
}

// IsConnectError reports whether a net/http client failed before it had a connection. A Store
// should report such errors as guard.ErrNotSent.
func IsConnectError(err error) bool {
	if op, ok := errors.AsType[*net.OpError](err); ok && (op.Op == "dial" || op.Op == "proxyconnect") {
		return true
	}
	_, dnsErr := errors.AsType[*net.DNSError](err)
	_, certErr := errors.AsType[*tls.CertificateVerificationError](err)
	return dnsErr || certErr
}
