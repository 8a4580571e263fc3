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

const (
	tokenPoll   = time.Second           // how often a session looks for a new token
	resendPolls = 5                     // a member that lacked the token's key may have it after this many polls
	tokenReuse  = 10 * time.Millisecond // how long calls use a token without checking its file
)

// rotatingToken is a token that is read again when its file changes.
type rotatingToken struct {
	file string

	reloader reloader
	read     os.FileInfo // the file when token was read; only load uses it

	mu      sync.Mutex // guards the fields below
	token   string
	checked time.Time // when a check of the file last began
}

var validToken = regexp.MustCompile(`^[\w-]+\.[\w-]+\.[\w-]*$`)

// current returns the file's token, or the last good one. load must have succeeded once.
func (r *rotatingToken) current() (string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if began := time.Now(); began.Sub(r.checked) >= tokenReuse {
		r.mu.Unlock()
		r.reloader.run(func() { _ = r.load() }) // it fails while the file is being replaced
		r.mu.Lock()
		r.checked = began
	}
	return r.token, nil
}

// load reads the file if it has changed. It is not safe for concurrent use with itself.
func (r *rotatingToken) load() error {
	now := stat(r.file)
	if r.read != nil && unchanged(r.read, now) {
		return nil
	}

	data, err := os.ReadFile(r.file)
	switch token := strings.TrimSpace(string(data)); {
	case validToken.MatchString(token):
		r.mu.Lock()
		defer r.mu.Unlock()
		r.token = token
		r.read = now
		return nil
	case strings.Contains(r.file, ".eyJ"): // the start of a JWT's payload, which must stay out of logs
		return errors.New("the token file's name is itself a token: write it to a file and pass that file's name")
	case err != nil:
		return fmt.Errorf("token: %w", err)
	}
	return fmt.Errorf("token file %s does not contain a JWT", r.file)
}

// bearerToken implements credentials.PerRPCCredentials.
type bearerToken struct {
	token   func() (string, error)
	headers atomic.Pointer[map[string]string] // for the last token; never modified
}

func (b *bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	const key, scheme = "authorization", "Bearer "
	token, err := b.token()
	// gRPC would fail on a huge header without naming the token. One byte too many lets the member do so.
	token = token[:min(len(token), wire.MaxToken+1)]
	headers := b.headers.Load()
	if headers == nil || (*headers)[key][len(scheme):] != token {
		headers = &map[string]string{key: scheme + token}
		b.headers.Store(headers)
	}
	return *headers, err
}

// RequireTransportSecurity returns false, because gRPC does not know that the dialer uses TLS.
func (*bearerToken) RequireTransportSecurity() bool { return false }

// token returns the current token, or "" if there is none.
func (t *TLS) token() (token string) {
	if t != nil && t.Token != nil {
		token, _ = t.Token() // the next call reports the error
	}
	return token
}

// refreshToken sends each new token on the open stream. Reconnecting would also keep the leases, but
// waiters would lose their places.
func (s *session) refreshToken(last string) {
	poll := time.NewTicker(tokenPoll)
	defer poll.Stop()
	for polls, first := 1, last; ; polls++ {
		select {
		case <-s.done:
			return
		case <-poll.C:
		}
		if token := s.conn.cfg.TLS.token(); token != "" && (token != last || token != first && polls%resendPolls == 0) {
			s.mu.Lock()
			s.token, last = token, token
			s.mu.Unlock()
			s.wakeSender()
		}
	}
}
