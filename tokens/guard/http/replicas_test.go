package httpguard_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

// guardFactory returns one replica's guard. The guard calls between during each token check.
type guardFactory func(shared *store, between func()) guard.Guard

// overtakenBefore lets a newer token arrive at each step of the check. mutants imitates incorrect
// implementations of the check.
var (
	overtakenBefore = map[string]guardFactory{
		"the claim": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, claim: func(ctx context.Context) error {
				between()
				return g.Claim(ctx)
			}}
		},
		"the read": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, highest: func(ctx context.Context) (tokens.Token, error) {
				between()
				return g.HighestToken(ctx)
			}}
		},
	}
	mutants = map[string]guardFactory{
		"no check": func(shared *store, between func()) guard.Guard {
			return &hooked{
				Guard: shared.replica(), claim: func(context.Context) error { between(); return nil }, highest: offered,
			}
		},
		"cached claim only": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, highest: offered, claim: func(ctx context.Context) error {
				err := g.Claim(ctx)
				between()
				return err
			}}
		},
		"read, then claim": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, highest: offered, claim: func(ctx context.Context) error {
				f, _ := guard.From(ctx, scope)
				current, err := g.HighestToken(ctx)
				if err != nil || current > f.Token {
					return errors.Join(err, &guard.StaleError{Scope: scope, Offered: f.Token, Seen: current})
				}
				between()
				return g.Claim(ctx)
			}}
		},
		"read, then write": func(shared *store, between func()) guard.Guard {
			return &hooked{Guard: shared.replica(), highest: offered, claim: func(ctx context.Context) error {
				f, _ := guard.From(ctx, scope)
				current, err := shared.Read(ctx)
				if err != nil || current > f.Token {
					return errors.Join(err, &guard.StaleError{Scope: scope, Offered: f.Token, Seen: current})
				}
				between()
				shared.set(false, f.Token)
				return nil
			}}
		},
	}
)

// offered reports the request's own token as the highest.
func offered(ctx context.Context) (tokens.Token, error) {
	f, err := guard.From(ctx, scope)
	return f.Token, err
}

// runReplicas sends newer tokens to replica b before and during requests to replica a, then
// restarts a. It returns the unexpected responses.
func runReplicas(t *testing.T, k guardFactory) (wrong []string) {
	shared := &store{}
	var between func()
	a := serve(t, httpguard.New(fixed(), fixedState(k(shared, func() {
		if f := between; f != nil {
			between = nil
			f()
		}
	})))(ok))
	b := serve(t, httpguard.New(fixed(), fixedState(k(shared, func() {})))(ok))
	send := func(s *server, token string, want int) {
		if got := s.put(token); got.status != want {
			wrong = append(wrong, fmt.Sprintf("%s: got %d, want %d", token, got.status, want))
		}
	}
	send(a, "5", 200)
	send(a, "5", 200)
	send(b, "6", 200)
	send(a, "5", 412) // a has cached this claim
	send(a, "6", 200)
	between = func() { send(b, "7", 200) }
	send(a, "6", 412) // b accepts 7 during a's check
	send(a, "7", 200)

	a.Close()
	a = serve(t, httpguard.New(fixed(), fixedState(k(shared, func() {})))(ok))
	send(a, "6", 412)
	send(a, "7", 200)
	send(b, "8", 200)
	send(a, "7", 412)
	return wrong
}

func TestReplicasShareFence(t *testing.T) {
	for name, k := range overtakenBefore {
		for _, wrong := range runReplicas(t, k) {
			t.Errorf("overtaken before %s: %s", name, wrong)
		}
	}
}

func TestMutantsAreDetected(t *testing.T) {
	for name, k := range mutants {
		if len(runReplicas(t, k)) == 0 {
			t.Errorf("%s: mutant not detected", name)
		}
	}
}

func TestInMemoryStateIsNotShared(t *testing.T) {
	s := serve(t, httpguard.New(fixed(), httpguard.InMemory())(ok))
	again := serve(t, httpguard.New(fixed(), httpguard.InMemory())(ok))
	for _, tt := range []struct {
		s     *server
		token string
		want  int
	}{{s, "5", 200}, {s, "6", 200}, {s, "5", 412}, {again, "5", 200}} {
		if got := tt.s.put(tt.token); got.status != tt.want {
			t.Errorf("%s: got %d, want %d", tt.token, got.status, tt.want)
		}
	}
}

// attempt is one request. Its times come from a shared event counter.
type attempt struct {
	token                  tokens.Token
	begun, accepted, ended int64
	status                 int
}

// No request may be accepted if it started after a higher token was accepted.
func TestConcurrentRequestsRespectTokenOrder(t *testing.T) {
	for _, options := range [][]httpguard.Option{nil, {httpguard.Drain()}} {
		for seed := range uint64(3) {
			attempts := shuffled(t, seed, options)
			if wrong := overtaken(attempts); wrong != "" {
				t.Errorf("seed %d: %s", seed, wrong)
			}
			highest := attempts[0]
			for _, a := range attempts {
				if a.token > highest.token {
					highest = a
				}
				if a.status != 200 && a.status != 412 {
					t.Errorf("seed %d: %v: got %d", seed, a.token, a.status)
				}
			}
			if highest.status != 200 {
				t.Errorf("seed %d: highest token %v: got %d", seed, highest.token, highest.status)
			}
		}
	}
}

func shuffled(t *testing.T, seed uint64, options []httpguard.Option) []*attempt {
	var events atomic.Int64
	shared := &store{}
	attempts := make([]*attempt, 64)
	for i, n := range rand.New(rand.NewPCG(seed, 64)).Perm(len(attempts)) {
		attempts[i] = &attempt{token: tokens.Token(n + 1)}
	}
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n, err := strconv.Atoi(r.URL.Query().Get("n"))
		if err != nil {
			t.Error(err)
			return
		}
		attempts[n].accepted = events.Add(1)
	})
	var replicas [2]*server
	for i := range replicas {
		replicas[i] = serve(t, httpguard.New(fixed(), fixedState(shared.replica()), options...)(handler))
	}
	var wg sync.WaitGroup
	sem := make(chan struct{}, 16)
	for i, a := range attempts {
		sem <- struct{}{}
		wg.Go(func() {
			s := replicas[i%2]
			r := request(t, "PUT", s.URL+"?n="+strconv.Itoa(i), http.Header{httpguard.HeaderToken: {a.token.String()}})
			a.begun = events.Add(1)
			a.status = do(t, s.Client(), r).status
			a.ended = events.Add(1)
			<-sem
		})
	}
	wg.Wait()
	return attempts
}

// overtaken describes a request that was accepted although it started after a higher token was.
func overtaken(attempts []*attempt) string {
	for _, late := range attempts {
		for _, high := range attempts {
			if late.accepted != 0 && high.accepted != 0 && high.token > late.token && high.accepted < late.begun {
				return fmt.Sprintf("%v was accepted although it started (event %d) after %v was accepted (event %d)",
					late.token, late.begun, high.token, high.accepted)
			}
		}
	}
	return ""
}

func TestOrderCheckerDetectsStaleRequest(t *testing.T) {
	if overtaken([]*attempt{{token: 6, begun: 1, accepted: 2}, {token: 5, begun: 3, accepted: 4}}) == "" {
		t.Error("the checker missed a stale request")
	}
}
