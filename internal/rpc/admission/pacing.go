package admission

import (
	"bufio"
	"context"
	"encoding/binary"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/coordd/coordd/internal/protocol/quotas"
)

// AwaitRejection waits until q may get another rejection outside a session. It returns false if ctx ends first.
func AwaitRejection(ctx context.Context, q *quotas.Quota) bool {
	return takeRejections(ctx, q.Rejections, UnaryRejection)
}

// AwaitRejectionBatch is like AwaitRejection for RejectionBatch rejections in a session.
func AwaitRejectionBatch(ctx context.Context, q *quotas.Quota) bool {
	return takeRejections(ctx, q.SessionRejections, RejectionBatch)
}

// CheckPausedRoom returns an error if no more of q's sessions may pause. maxSessions is the member's limit.
func CheckPausedRoom(q *quotas.Quota, maxSessions int) error {
	return q.CheckRoom(quotas.CountThrottled, max(maxSessions/pausedPart, minPaused))
}

// takeRejections waits for n of the places, and returns false if ctx ends first.
func takeRejections(ctx context.Context, places *semaphore.Weighted, n int64) bool {
	if places.Acquire(ctx, n) != nil {
		return false
	}
	time.AfterFunc(placeTimeout, func() { places.Release(n) })
	return true
}

// pacedConn delays the calls on an HTTP/2 connection. It finds them in the frames (RFC 9113, section 4.1),
// because gRPC rejects malformed ones before any of its hooks.
type pacedConn struct {
	net.Conn
	ctx    context.Context // ends when the connection is closed
	cancel context.CancelFunc
	in     *bufio.Reader
	left   int // bytes until the next frame
}

const prefaceSize, frameHeaderSize, headersFrame = 24, 9, 0x1

// PaceCalls returns an HTTP/2 server connection that delays new calls while too many fail.
func PaceCalls(conn net.Conn) net.Conn {
	c := &pacedConn{Conn: conn, in: bufio.NewReaderSize(conn, 256), left: prefaceSize}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Read returns at most one frame.
func (c *pacedConn) Read(p []byte) (int, error) {
	if c.left == 0 {
		header, err := c.in.Peek(frameHeaderSize)
		if err != nil {
			return 0, err
		}
		c.left = frameHeaderSize + int(binary.BigEndian.Uint32(header)>>8)
		if header[3] == headersFrame {
			c.delayCall()
		}
	}

	n, err := c.in.Read(p[:min(len(p), c.left)])
	c.left -= n
	return n, err
}

// delayCall counts a call as failed until it is admitted. If both the connection and its rule have too many
// failures, it waits for their places. A client could otherwise cancel each call to avoid the delay of its
// rejection. Other connections never wait, because their renewals must not depend on the rule's other clients.
func (c *pacedConn) delayCall() {
	local := c.LocalAddr()
	if q, excess := AddFailures(local, 1); excess > 0 && q.Failures.Add(time.Now(), 0) > maxFailures {
		ctx, cancel := pauseReader(c.ctx, local)
		defer cancel()
		if n := min(excess, 2*RejectionBatch/UnaryRejection); takeRejections(ctx, q.Rejections, n*UnaryRejection) {
			AddFailures(local, -n)
		}
	}
}

func (c *pacedConn) Close() error {
	c.cancel()
	return c.Conn.Close()
}

// failureCount counts the failed calls of a connection. They carry over to later seconds, or a client
// could open a thousand calls and cancel them in every second. It is safe for concurrent use.
type failureCount struct {
	mu        sync.Mutex // guards the fields below
	n, second int64
	resume    func() // if set, it is called once n is within ownFailures
}

// add returns by how much the count exceeds ownFailures, or 0.
func (f *failureCount) add(n int64, resume func()) (excess int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now().Unix()
	left := max(0, f.n-ownFailures*max(0, now-f.second))
	f.n = min(max(0, left+n), maxCarriedFailures)
	f.second = now
	if resume != nil {
		f.resume = resume
	}
	if f.n <= ownFailures && f.resume != nil {
		f.resume()
		f.resume = nil
	}
	return max(0, f.n-ownFailures)
}

// AddFailures adds n, which may be negative, to the failed calls of the connection with the given LocalAddr,
// and of the first quota that Authenticated was given for it. It returns that quota, or nil, and the number of
// the connection's failures beyond its allowance.
func AddFailures(local net.Addr, n int64) (q *quotas.Quota, excess int64) {
	if a, ok := local.(gatedAddr); ok {
		q = a.conn.rule.Load()
		if q != nil {
			q.Failures.Add(time.Now(), n)
			return q, a.conn.failures.add(n, nil)
		}
	}
	return nil, 0
}

// pauseReader is for the reader of a connection for which AddFailures has reported an excess. It ends the
// reader's turn, which other connections wait for. The context ends when the excess does, and after maxReaderPause
// at the latest. The caller must call cancel.
func pauseReader(ctx context.Context, local net.Addr) (_ context.Context, cancel func()) {
	c := local.(gatedAddr).conn
	c.turn.end()
	ctx, cancel = context.WithTimeout(ctx, maxReaderPause)
	c.failures.add(0, cancel)
	return ctx, cancel
}
