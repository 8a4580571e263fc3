package dynamodb

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
)

const maxTries, baseBackoff = remote.MaxTries, remote.BaseBackoff

// inBubble runs f in virtual time against a store whose requests are handled by do.
func inBubble(t *testing.T, do func(call) (*http.Response, error), f func(*testing.T, *Store, *network, clock.Clock)) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) {
		c := clock.NewRuntime()
		n := &network{}
		n.handle(do)
		f(t, openFake(t, n, Config{Clock: c}), n, c)
	})
}

func TestResponseDeterminesOutcomeAndRetries(t *testing.T) {
	exception := func(status int, name string) func(call) (*http.Response, error) {
		return func(l call) (*http.Response, error) { return l.exception(status, name) }
	}
	plain := func(status int, body string) func(call) (*http.Response, error) {
		return func(l call) (*http.Response, error) { return l.respond(status, body) }
	}
	for _, tt := range []struct {
		name  string
		do    func(call) (*http.Response, error)
		want  error
		tries int
	}{
		{"success", plain(200, `{}`), nil, 1},

		{"throughput", exception(400, "ProvisionedThroughputExceededException"), arbiter.ErrUnreachable, maxTries},
		{"throttling", exception(400, "ThrottlingException"), arbiter.ErrUnreachable, maxTries},
		{"request limit", exception(400, "RequestLimitExceeded"), arbiter.ErrUnreachable, maxTries},
		{"a transaction on the item", exception(400, "TransactionConflictException"), arbiter.ErrUnreachable, maxTries},
		{"another region writes", exception(400, "ReplicatedWriteConflictException"), arbiter.ErrUnreachable, maxTries},

		{"no permission", exception(400, "AccessDeniedException"), arbiter.ErrUnreachable, 1},
		{"no table", exception(400, "ResourceNotFoundException"), arbiter.ErrNoStore, 1},
		{"bad request", exception(400, "ValidationException"), arbiter.ErrUnreachable, 1},
		{"too large", plain(413, `<html>`), arbiter.ErrUnreachable, 1},
		{"unknown key id", exception(400, "UnrecognizedClientException"), arbiter.ErrUnreachable, 1},
		{"expired credentials", exception(400, "ExpiredTokenException"), arbiter.ErrUnreachable, 1},
		{"unrecognized exception", exception(400, "SomethingNewException"), arbiter.ErrUnreachable, 1},

		{"server error", exception(500, "InternalServerError"), arbiter.ErrUnknown, maxTries},
		{"throttling as a server error", exception(503, "ThrottlingException"), arbiter.ErrUnknown, maxTries},
		{"unavailable", plain(503, `<html>`), arbiter.ErrUnknown, maxTries},
		{"bad gateway", plain(502, ``), arbiter.ErrUnknown, maxTries},
		{"a 4xx from a proxy", plain(403, `<html>`), arbiter.ErrUnknown, maxTries},
		{"an empty 4xx", plain(404, ``), arbiter.ErrUnknown, maxTries},
		{"request timeout", exception(408, "RequestTimeoutException"), arbiter.ErrUnknown, maxTries},
		{"a redirect", plain(307, ``), arbiter.ErrUnknown, maxTries},
		{"a truncated response", plain(200, `{"Attributes":`), arbiter.ErrUnknown, maxTries},
		{"a reset connection", func(l call) (*http.Response, error) { return l.drop() }, arbiter.ErrUnknown, maxTries},
		{"no connection", func(call) (*http.Response, error) { return nil, reset() }, arbiter.ErrUnreachable, maxTries},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, tt.do, func(t *testing.T, s *Store, n *network, c clock.Clock) {
				begin := c.Now()
				err := s.CompareAndSwap(t.Context(), "k", 0, write("x"))
				if !errors.Is(err, tt.want) {
					t.Errorf("got %v, want %v", err, tt.want)
				}
				if errors.Is(err, arbiter.ErrUnknown) && errors.Is(err, arbiter.ErrUnreachable) {
					t.Errorf("%v matches both ErrUnknown and ErrUnreachable", err)
				}
				if tt.want == arbiter.ErrUnreachable && strings.Contains(err.Error(), "RequestID") {
					t.Errorf("%v differs between members", err)
				}
				if got := n.count("PutItem"); got != tt.tries {
					t.Errorf("got %d tries, want %d", got, tt.tries)
				}
				if took := c.Now().Sub(begin); took > DefaultTimeout {
					t.Errorf("call took %v, want at most %v", took, DefaultTimeout)
				}
				if h := s.Health(); h.Reachable != (tt.want == nil) || (h.Err == nil) != (tt.want == nil) {
					t.Errorf("got health %+v", h)
				}
			})
		})
	}
}

func TestThrottlingNamesItsRemedy(t *testing.T) {
	for _, code := range []string{"ProvisionedThroughputExceededException", "ThrottlingException"} {
		inBubble(t, func(l call) (*http.Response, error) { return l.exception(400, code) },
			func(t *testing.T, s *Store, _ *network, _ clock.Clock) {
				want := "the table throttles requests (" + code + "); raise its capacity"
				if _, err := s.Load(t.Context(), "k"); err == nil || !strings.HasSuffix(err.Error(), want) {
					t.Errorf("got %v, want %q", err, want)
				}
			})
	}
}

// One lost try makes the outcome unknown, even if later tries are rejected.
func TestLostTryIsNotForgotten(t *testing.T) {
	for _, last := range []string{"ThrottlingException", "AccessDeniedException"} {
		inBubble(t, func(l call) (*http.Response, error) {
			if l.n == 1 {
				return l.drop()
			}
			return l.exception(400, last)
		}, func(t *testing.T, s *Store, _ *network, _ clock.Clock) {
			err := s.CompareAndSwap(t.Context(), "k", 0, write("x"))
			if !errors.Is(err, arbiter.ErrUnknown) || !strings.Contains(err.Error(), last) {
				t.Errorf("got %v, want ErrUnknown containing %s", err, last)
			}
		})
	}
}

func TestThrottledReadIsRetried(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) {
		if body, err := io.ReadAll(l.Body); err != nil || !strings.Contains(string(body), `"ConsistentRead":true`) {
			t.Errorf("got %s, %v, want a strongly consistent read", body, err)
		}
		if l.n < 4 {
			return l.exception(400, "ThrottlingException")
		}
		return l.respond(
			200,
			`{"Item":{"Version":{"N":"7"},"Nonce":{"S":"000102030405060708090a0b0c0d0e0f"},"Value":{"S":"seven"},"Checksum":{"S":"25c3a5a8"}}}`,
		)
	}, func(t *testing.T, s *Store, _ *network, c clock.Clock) {
		begin := c.Now()
		r, err := s.Load(t.Context(), "k")
		if err != nil || r.Version != 7 || string(r.Data) != "seven" {
			t.Errorf("got %+v, %v", r, err)
		}
		if took := c.Now().Sub(begin); took <= 0 || took > baseBackoff+2*baseBackoff+4*baseBackoff+3 {
			t.Errorf("three waits took %v", took)
		}
	})
}

func TestCallsRespectTimeouts(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) { return l.hang() },
		func(t *testing.T, s *Store, n *network, c clock.Clock) {
			begin := c.Now()
			err := s.CompareAndSwap(t.Context(), "k", 0, write("x"))
			if took := c.Now().Sub(begin); took != DefaultTimeout || !errors.Is(err, arbiter.ErrUnknown) {
				t.Errorf("got %v after %v, want ErrUnknown after %v", err, took, DefaultTimeout)
			}
			if got := n.count("PutItem"); got != 1 {
				t.Errorf("got %d tries, want 1 that uses all of the time", got)
			}

			begin = c.Now()
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			_, err = s.Load(ctx, "k")
			if took := c.Now().Sub(begin); took != 100*time.Millisecond || !errors.Is(err, arbiter.ErrUnreachable) ||
				!errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("got %v after %v, want ErrUnreachable at the context's deadline", err, took)
			}
			if want := "timed out waiting for a response"; !strings.Contains(err.Error(), want) ||
				strings.Contains(err.Error(), context.DeadlineExceeded.Error()) {
				t.Errorf("got %q, want %q instead of the standard context error", err, want)
			}
			if got := n.count("GetItem"); got != 1 {
				t.Errorf("got %d tries, want 1", got)
			}
		})
}

func TestTimeoutsDoNotBlockLaterCalls(t *testing.T) {
	inBubble(t, call.hang, func(t *testing.T, s *Store, n *network, _ clock.Clock) {
		const calls = 10
		for range calls {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
			_, _ = s.Load(ctx, "shard")
			cancel()
		}
		if h := s.Health(); h.Reachable || h.Errors != calls {
			t.Errorf("got health %+v, want %d errors", h, calls)
		}
		n.handle(func(l call) (*http.Response, error) { return l.respond(200, `{}`) })
		if _, err := s.Load(t.Context(), "root"); err != nil || !s.Health().Reachable {
			t.Errorf("got %v and health %+v, want success", err, s.Health())
		}
	})
}

func TestInvalidWritesAreNotSent(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) {
		return l.respond(200, `{}`)
	}, func(t *testing.T, s *Store, n *network, _ clock.Clock) {
		for _, tt := range []struct {
			key, data string
			want      error
		}{
			{"k", strings.Repeat("x", arbiter.MaxStored+1), arbiter.ErrTooLarge},
			{"k", "\xff", arbiter.ErrInvalid},
			{"", "x", arbiter.ErrInvalid},
		} {
			if err := s.CompareAndSwap(t.Context(), tt.key, 0, write(tt.data)); !errors.Is(err, tt.want) {
				t.Errorf("got %v, want %v", err, tt.want)
			}
		}
		if got := n.count("PutItem"); got != 0 {
			t.Errorf("%d requests were sent", got)
		}
		if err := s.CompareAndSwap(t.Context(), "k", 0, write(strings.Repeat("x", arbiter.MaxStored))); err != nil ||
			n.count("PutItem") != 1 {
			t.Errorf("got %v and %d requests for the largest data", err, n.count("PutItem"))
		}
	})
}

func TestLogsAndErrorsOmitCredentials(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var logged bytes.Buffer
		n := &network{}
		n.handle(func(l call) (*http.Response, error) { return l.exception(500, "InternalServerError") })
		log := slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelDebug}))
		s := openFake(t, n, Config{Clock: clock.NewRuntime(), Log: log})
		_, err := s.Load(t.Context(), "k")
		s.Close() // flushes the log
		if !strings.Contains(logged.String(), "arbiter request failed") {
			t.Errorf("log lacks the expected line: %s", logged.String())
		}
		if all := logged.String() + fmt.Sprint(err); strings.Contains(all, secret) ||
			strings.Contains(all, "Signature") {
			t.Errorf("credentials leaked: %s", all)
		}
	})
}
