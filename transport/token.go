package transport

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/rpc/wire"
)

// A client without a certificate identifies itself with an OIDC token, which has nothing to do with the
// fencing token of a lease. Such tokens are short-lived, and a platform such as Kubernetes keeps
// replacing their file. rotatingToken follows that file, and bearerToken adds the token to each gRPC
// call. A session is a single call that outlasts its token, so refreshToken sends it the later ones.

const (
	tokenPoll   = time.Second           // how often a session looks for a new token
	resendPolls = 5                     // after how many polls it sends the same token again
	tokenReuse  = 10 * time.Millisecond // how long calls use a token without checking its file
)

// jwtPattern matches the header, payload and signature of a JWT.
var jwtPattern = regexp.MustCompile(`^[\w-]+\.[\w-]+\.[\w-]*$`)

// rotatingToken is a token that is read again when its file changes.
type rotatingToken struct {
	file string

	reloader reloader
	read     os.FileInfo // the file when token was read, or nil; only load uses it

	mu      sync.Mutex // guards the fields below
	token   string
	checked time.Time // when a check of the file last began
}

// current returns the file's token, or the last good one. It never fails, but has the type of TLS.Token.
// load must have succeeded once.
func (r *rotatingToken) current() (string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := time.Now()
	if now.Sub(r.checked) < tokenReuse {
		return r.token, nil
	}

	// load takes the lock itself. It fails while the file is being replaced, which is no error here.
	// The reloader runs one load at a time and waits for it only briefly, so a hung file system
	// leaves the old token in use.
	r.mu.Unlock()
	r.reloader.run(func() { _ = r.load() })
	r.mu.Lock()

	r.checked = now
	return r.token, nil
}

// load reads the file if it has changed. It is not safe for concurrent use with itself.
func (r *rotatingToken) load() error {
	// The stat comes first, so that a file that is replaced after it is read again next time. If it
	// fails, info is nil, which counts as a change.
	info := stat(r.file)
	if r.read != nil && unchanged(r.read, info) {
		return nil
	}

	data, err := os.ReadFile(r.file)
	token := strings.TrimSpace(string(data))
	if !jwtPattern.MatchString(token) {
		return r.loadError(err)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.token = token
	r.read = info
	return nil
}

// loadError explains why the file has no token. readErr is the error from reading it, if any.
func (r *rotatingToken) loadError(readErr error) error {
	// The other errors name the file. If that name is a token by mistake, it must stay out of logs.
	const payloadStart = ".eyJ" // the dot before a JWT's payload, and {" in base64
	if strings.Contains(r.file, payloadStart) {
		return errors.New("the token file's name is itself a token: write it to a file and pass that file's name")
	}

	if readErr != nil {
		return fmt.Errorf("token: %w", readErr)
	}
	return fmt.Errorf("token file %s does not contain a JWT", r.file)
}

// bearerToken implements credentials.PerRPCCredentials.
type bearerToken struct {
	token   func() (string, error)
	headers atomic.Pointer[map[string]string] // cached for the last token; never modified
}

// GetRequestMetadata returns the headers for one call.
func (b *bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	const key, scheme = "authorization", "Bearer "
	token, err := b.token()

	// gRPC would fail on a huge header without naming the token. With only one byte too many, the
	// request arrives, and the member explains the limit.
	token = token[:min(len(token), wire.MaxToken+1)]

	headers := b.headers.Load()
	cached := headers != nil && (*headers)[key][len(scheme):] == token
	if !cached {
		headers = &map[string]string{key: scheme + token}
		b.headers.Store(headers)
	}
	return *headers, err
}

// RequireTransportSecurity returns false, because gRPC does not know that the dialer uses TLS.
func (*bearerToken) RequireTransportSecurity() bool { return false }

// token returns the current token, or "" if there is none.
func (t *TLS) token() string {
	if t == nil || t.Token == nil {
		return ""
	}

	token, _ := t.Token() // the next call reports the error
	return token
}

// refreshToken sends each token after first on the open stream, until the session ends. Reconnecting
// would also keep the leases, but waiters would lose their places.
func (s *session) refreshToken(first string) {
	poll := time.NewTicker(tokenPoll)
	defer poll.Stop()

	last := first
	for polls := 1; ; polls++ {
		select {
		case <-s.done:
			return
		case <-poll.C:
		}

		token := s.conn.cfg.TLS.token()
		if token == "" {
			continue
		}

		// Repeat a later token from time to time. The member may have lacked its issuer's key at
		// first. The first token needs no repeat, because the member accepted it when it opened the
		// stream.
		resend := token != first && polls%resendPolls == 0
		if token == last && !resend {
			continue
		}

		last = token
		s.mu.Lock()
		s.token = token
		s.mu.Unlock()
		s.wakeSender()
	}
}
