package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// defaultAddr is where a member listens, and a client connects, by default.
const defaultAddr = "127.0.0.1:7420"

// clientFlags holds the flags of commands that connect to a cluster.
type clientFlags struct {
	addrs   addresses
	timeout time.Duration // limits the search for a serving node
	tls     tlsFlags
}

func (c *clientFlags) register(fs *pflag.FlagSet) {
	c.addrs = addresses{defaultAddr}
	fs.Var(&c.addrs, "addr", "addresses of one or more members")
	fs.DurationVar(&c.timeout, "timeout", 15*time.Second, "time limit for reaching the cluster")
	c.tls.register(fs)
}

// dial returns a connection to the cluster. It connects on first use.
func (c *clientFlags) dial() (*transport.Conn, error) {
	if c.timeout <= 0 {
		return nil, usagef("invalid --timeout %v: want more than 0s", c.timeout)
	}
	tls, err := c.tls.load()
	if err != nil {
		return nil, err
	}
	return transport.Dial(transport.DialConfig{Addrs: c.addrs, TLS: tls})
}

const (
	// The delay between retries doubles from minRetryDelay to maxRetryDelay.
	minRetryDelay = 50 * time.Millisecond
	maxRetryDelay = time.Second
	// releaseTimeout limits a release. If the release fails, the lease expires.
	releaseTimeout = 5 * time.Second
	// probeInterval is how often a waiting command checks that the cluster is available. It warns
	// after two intervals, which is longer than a normal election.
	probeInterval = 3 * time.Second
	// anyReadTimeout limits a checkpoint read that may be incomplete.
	anyReadTimeout = 3 * time.Second
	// A try that starts with less than minTryTime left may fail for lack of time alone.
	minTryTime = 250 * time.Millisecond
)

// withClient calls fn with a new client and a context limited by --timeout.
func (c *clientFlags) withClient(ctx context.Context, fn func(context.Context, *client.Client) error) error {
	conn, err := c.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	cl := client.New(conn)
	defer cl.Close(ctx)
	ctx, cancel := withFlagTimeout(ctx, c.timeout, "--timeout")
	defer cancel()
	return fn(ctx, cl)
}

// withFlagTimeout limits ctx by the value of a flag. The context's cause names the flag.
func withFlagTimeout(ctx context.Context, after time.Duration, flag string) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, after, timeoutError(after, flag))
}

func timeoutError(after time.Duration, flag string) error {
	return exit(exitUnavailable, fmt.Errorf("gave up after %v (%s)", after, flag))
}

// withIdleTimeout limits ctx by --timeout. The caller stops or resets the timer on progress.
func withIdleTimeout(ctx context.Context, timeout time.Duration) (context.Context, *time.Timer, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(timeout, func() { cancel(timeoutError(timeout, "--timeout")) })
	return ctx, timer, func() {
		timer.Stop()
		cancel(nil)
	}
}

// status polls the cluster status until done accepts it. After --timeout it returns the last
// response, or an error if there was none.
func (c *clientFlags) status(ctx context.Context, done func(*coorddv1.StatusResponse) bool) (*coorddv1.StatusResponse, error) {
	var last *coorddv1.StatusResponse
	err := c.call(ctx, func(ctx context.Context, conn *transport.Conn) error {
		resp, err := conn.Status(ctx, "")
		if err != nil {
			return err
		}
		if last = resp; !done(resp) {
			return leases.ErrUnavailable
		}
		return nil
	})
	if last != nil && (err == nil || retryable(err)) {
		return last, nil
	}
	return nil, err
}

// call connects to the cluster and retries call until --timeout.
func (c *clientFlags) call(ctx context.Context, call func(context.Context, *transport.Conn) error) error {
	conn, err := c.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	return retry(ctx, c.timeout, "--timeout", func(ctx context.Context) error { return call(ctx, conn) })
}

// callInSession connects to the cluster and retries call in the given session until --timeout.
func (c *clientFlags) callInSession(ctx context.Context, session leases.ID, call func(context.Context, leases.Session) error) error {
	return c.call(ctx, func(ctx context.Context, conn *transport.Conn) error { return inSession(ctx, conn, session, call) })
}

// requestTimeout limits one request before another node is tried. A hung node may keep its
// connections open.
const requestTimeout = 2 * time.Second

// inSession makes one call on a new stream to the serving node. Leases outlive the stream.
func inSession(ctx context.Context, b leases.Backend, session leases.ID, call func(context.Context, leases.Session) error) error {
	s, err := b.Open(ctx, session, func(leases.Event) {})
	if err != nil {
		return err
	}
	defer s.Close()
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	return call(ctx, s)
}

// withRequestTimeout limits ctx to the time allowed for one request.
func withRequestTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return withTimeout(ctx, requestTimeout)
}

// withTimeout is like context.WithTimeout, with a cause that can be shown to the user.
func withTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, exit(exitUnavailable, fmt.Errorf("no response within %v", d)))
}

// retry repeats call until it succeeds, fails permanently or times out. The call must be
// idempotent. The flag is the one that set the timeout, for the error message.
func retry(ctx context.Context, timeout time.Duration, flag string, call func(context.Context) error) error {
	ctx, cancel := withTimeout(ctx, timeout)
	defer cancel()
	var lastErr error // from the last try that had enough time
	for pause := minRetryDelay; ; pause = min(2*pause, maxRetryDelay) {
		end, _ := ctx.Deadline()
		tooLate := time.Until(end) < minTryTime
		err := call(ctx)
		if !retryable(err) {
			return err
		}
		if lastErr == nil || ctx.Err() == nil && !tooLate {
			lastErr = err
		}
		if !sleep(ctx, pause) {
			return fmt.Errorf("%w: %w", lastErr, timeoutError(timeout, flag))
		}
	}
}

// retryable reports whether a request that failed with err may succeed later.
func retryable(err error) bool {
	return exitCode(err) == exitUnavailable && !errors.Is(err, leases.ErrExhausted)
}

// outage tracks how long the cluster has been unavailable. The zero value is ready to use.
type outage struct {
	since  clock.Instant // 0 while the cluster is available
	warned bool
}

// shouldWarn records the result of a try. It returns true once per outage, when the outage has
// lasted longer than an election normally does.
func (s *outage) shouldWarn(err error) bool {
	now := clock.System().Now()
	switch {
	case !retryable(err):
		*s = outage{}
	case s.since == 0:
		s.since = now
	case !s.warned && now.Sub(s.since) > 2*probeInterval:
		s.warned = true
		return true
	}
	return false
}

// sleep waits for d. It returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool {
	c := clock.System()
	return clock.Wait(ctx, c, c.Now().Add(d)) == nil
}

// tlsFlags holds the flags for mutual TLS.
type tlsFlags struct{ cert, key, ca string }

func (f *tlsFlags) register(fs *pflag.FlagSet) {
	fs.StringVar(&f.cert, "cert", "", "PEM `file` with the certificate for mutual TLS")
	fs.StringVar(&f.key, "key", "", "PEM `file` with the certificate's private key")
	fs.StringVar(&f.ca, "ca", "", "PEM `file` with the trusted certificate authority")
}

// load reads the files. It returns nil, for plaintext, if none of the flags is set.
func (f *tlsFlags) load() (*transport.TLS, error) {
	if *f == (tlsFlags{}) {
		return nil, nil
	}
	if f.cert == "" || f.key == "" || f.ca == "" {
		return nil, usagef("--cert, --key and --ca must be used together; omit all three for plaintext")
	}
	tls, err := transport.LoadTLS(f.cert, f.key, f.ca)
	if err != nil {
		return nil, exit(exitUsage, err)
	}
	return tls, nil
}
