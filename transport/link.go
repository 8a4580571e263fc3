package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const (
	// redialAfter limits a dial that no search waits for, because TCP retries ever more slowly. It is
	// also how long a connection must have been quiet to be replaced after a timeout.
	redialAfter = 2 * time.Second
	// queuedTimeout is how long a client relies on a member's report that its handshake is queued.
	queuedTimeout = admission.QueuedInterval + time.Second
	// lastReadAbandoned is the value of link.lastRead after markAbandoned. It lies so far in the past
	// that the link counts as quiet.
	lastReadAbandoned = int64(-redialAfter)
)

// link is a gRPC connection to one address, together with what the client has observed on it.
//
// A plain grpc.ClientConn reports only that it is connecting or has failed. A client must know more.
// It should leave a member that is lost, but wait for one that is only busy, because a new TLS
// handshake would add to the load. And its errors should name the real cause, which gRPC's messages
// obscure. So a link does its own dialing and observes the socket (link_dial.go).
//
// gRPC may dial many times during a link's life, but has one connection at a time. Its goroutines
// write the atomic fields without a lock. A Conn shares links between calls (link_pool.go).
type link struct {
	addr      string // may be the twin name of a load balancer; see dialAddr
	key       string // in Conn.links; it is addr, unless the link is only for sessions
	cc        *grpc.ClientConn
	created   time.Time
	onRefused func() // if set, called by a dial that fails with admission.ErrBusy; set before the first

	// These fields describe the dials.
	dials        atomic.Uint64            // how many have begun
	verifiedDial atomic.Uint64            // the value of dials when the cluster ID was last verified
	conn         atomic.Pointer[net.Conn] // from the latest successful dial, or nil
	lastErr      atomic.Pointer[error]    // why a dial or its first read last failed; nil after a success
	certName     atomic.Pointer[string]   // the name in the client's certificate at the latest dial
	accepted     atomic.Bool              // the address has accepted the latest dial's TCP connection
	// queuedAt is when the member last reported that the latest dial's handshake is queued, or nil.
	queuedAt atomic.Pointer[time.Time]
	// unansweredSince is the start of the first dial since a node last answered one, or nil.
	unansweredSince atomic.Pointer[time.Time]

	// These fields describe the traffic.
	lastRead atomic.Int64 // the link's age when the node last sent data, or lastReadAbandoned
	reads    atomic.Int64 // how often the node has sent data
	broken   atomic.Bool  // the latest read failed, and not because this side closed the connection
	calls    atomic.Int64 // the unary calls in progress
	timeouts atomic.Int64 // consecutive attempts of searches that timed out while it was connected
	rejected atomic.Bool  // a search or reopen has had an error from the node

	// replacement is another link to the same load balancer, which takes over once it has connected.
	// See Conn.rebalance.
	replacement atomic.Pointer[link]

	// Conn.mu guards these.
	refs     int // its users
	sessions int // the sessions among them
}

// close closes the link and its replacement.
func (l *link) close() {
	if next := l.replacement.Swap(nil); next != nil {
		next.close()
	}

	// Close the socket first. If its buffer is full, gRPC would wait 5s to send a GOAWAY.
	if conn := l.conn.Load(); conn != nil {
		(*conn).Close()
	}
	l.cc.Close()
}

// ready reports whether a call on l needs no handshake.
func (l *link) ready() bool { return l.cc.GetState() == connectivity.Ready }

// connecting reports whether a dial or handshake is in progress.
func (l *link) connecting() bool { return l.cc.GetState() == connectivity.Connecting }

// silence returns how long l's address has left dials unanswered, or 0.
func (l *link) silence() time.Duration {
	if since := l.unansweredSince.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// queued reports whether l's handshake waits at a busy member. Another dial would only add to the queues.
func (l *link) queued() bool {
	at := l.queuedAt.Load()
	return at != nil && time.Since(*at) < queuedTimeout && l.connecting()
}

// refused reports whether the member was too busy for l's latest handshake.
func (l *link) refused() bool {
	err := l.lastErr.Load()
	return err != nil && errors.Is(*err, admission.ErrBusy)
}

// quiet reports whether the node has sent nothing for redialAfter, or l is abandoned.
func (l *link) quiet() bool {
	// Both terms are ages of the link: now, and at the last read.
	return time.Since(l.created)-time.Duration(l.lastRead.Load()) >= redialAfter
}

// markAbandoned records that the client gave up a session on l. The next data from the node undoes it.
func (l *link) markAbandoned() { l.lastRead.Store(lastReadAbandoned) }

// abandoned reports whether the node has sent nothing since markAbandoned.
func (l *link) abandoned() bool { return l.lastRead.Load() == lastReadAbandoned }

// stale reports whether a dial that continued in the background should be started again.
func (l *link) stale() bool {
	state := l.cc.GetState()
	if state == connectivity.Connecting {
		return time.Since(l.created) > redialAfter && !l.accepted.Load()
	}
	return state == connectivity.TransientFailure
}

// needsRedial reports whether l should be replaced, given whether the caller suspects its connection.
// A new link resolves the host name again and skips gRPC's backoff.
func (l *link) needsRedial(suspect bool) bool {
	switch l.cc.GetState() {
	case connectivity.Connecting:
		return false // let the dial continue, in case the network is just slow
	case connectivity.Ready, connectivity.Idle:
		return suspect
	default:
		return true
	}
}

// unary intercepts every unary call. It counts the calls in progress, and converts their errors as
// NewClientConn describes.
func (l *link) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	l.calls.Add(1)
	defer l.calls.Add(-1)

	var sentTo peer.Peer
	err := invoke(ctx, method, req, reply, cc, append(slices.Clip(opts), grpc.Peer(&sentTo))...)
	if err == nil {
		return nil
	}
	if sentTo.Addr == nil { // the request was never sent
		return l.connectError(ctx, err)
	}

	// If the caller's context ended the call, its cause names the timeout. A status with details
	// is the node's own error.
	st := status.Convert(err)
	interrupted := st.Code() == codes.DeadlineExceeded || st.Code() == codes.Canceled
	if contextDone(ctx) && interrupted && len(st.Details()) == 0 {
		return fmt.Errorf("%w: %s", leases.ErrUnknownOutcome, wire.DescribeCause(context.Cause(ctx)))
	}
	return wire.FromGRPC(err)
}

// connectError converts the error of a request that had no effect. It returns the node's error if
// there is one, and one that matches leases.ErrUnavailable otherwise.
func (l *link) connectError(ctx context.Context, err error) error {
	st := status.Convert(err)
	for _, detail := range st.Details() {
		if _, fromNode := detail.(*coorddv1.Status); fromNode {
			return wire.FromGRPC(err)
		}
	}

	if dialErr := l.lastErr.Load(); dialErr != nil {
		return dialError(*dialErr)
	}

	reason := st.Message()
	if contextDone(ctx) {
		reason = wire.DescribeCause(context.Cause(ctx))
	}
	return &leases.UnavailableError{Reason: wire.Truncate(reason, wire.MaxReason)}
}

// dialError makes err match leases.ErrUnavailable. It keeps only the causes that searchError looks for.
func dialError(err error) error {
	switch {
	case errors.Is(err, mux.ErrTLS):
		return errs.Errorf(errors.Join(leases.ErrUnavailable, err), "%v", err)
	case errors.Is(err, syscall.ECONNREFUSED):
		return errs.Errorf(errors.Join(leases.ErrUnavailable, syscall.ECONNREFUSED), "%v", withoutAddresses(err))
	default:
		return errs.Errorf(leases.ErrUnavailable, "%v", withoutAddresses(err))
	}
}

// withoutAddresses omits the addresses from a network error, because the caller reports them.
func withoutAddresses(err error) error {
	if op, ok := err.(*net.OpError); ok {
		err = op.Err
	}
	if call, ok := err.(*os.SyscallError); ok && call.Syscall == "connect" {
		err = call.Err
	}
	if err == io.EOF {
		return errors.New("the server closed the connection")
	}
	return err
}

// contextDone reports whether ctx is done. A node can notice the deadline before the local timer
// fires, so it waits for an overdue timer. Otherwise the timeout would be blamed on the next node.
func contextDone(ctx context.Context) bool {
	if end, hasDeadline := ctx.Deadline(); hasDeadline && time.Until(end) <= 0 {
		<-ctx.Done()
	}
	return ctx.Err() != nil
}
