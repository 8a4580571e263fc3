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

// kind makes the state of one replica from what all share. between is called in the middle
// of each check.
type kind func(shared *store, between func()) guard.Guard

// What the middleware does is to hold wherever it is overtaken. Each of the mutants is a state
// that makes of it the one of that name.
var (
	overtakenBefore = map[string]kind{
		"the claim": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, claim: func(ctx context.Context) error {
				between()
				return g.Claim(ctx)
			}}
		},
		"the read": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, newest: func(ctx context.Context) (tokens.Token, error) {
				between()
				return g.HighestToken(ctx)
			}}
		},
	}
	mutants = map[string]kind{
		"no check": func(shared *store, between func()) guard.Guard {
			return &hooked{Guard: shared.replica(), claim: func(context.Context) error { between(); return nil }, newest: offered}
		},
		"the remembered claim only": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, newest: offered, claim: func(ctx context.Context) error {
				err := g.Claim(ctx)
				between()
				return err
			}}
		},
		"read, then claim": func(shared *store, between func()) guard.Guard {
			g := shared.replica()
			return &hooked{Guard: g, newest: offered, claim: func(ctx context.Context) error {
				f, _ := guard.From(ctx, scope)
				now, err := g.HighestToken(ctx)
				if err != nil || now > f.Token {
					return errors.Join(err, &guard.StaleError{Scope: scope, Offered: f.Token, Seen: now})
				}
				between()
				return g.Claim(ctx)
			}}
		},
		"read, then write": func(shared *store, between func()) guard.Guard {
			return &hooked{Guard: shared.replica(), newest: offered, claim: func(ctx context.Context) error {
				f, _ := guard.From(ctx, scope)
				now, err := shared.Read(ctx)
				if err != nil || now > f.Token {
					return errors.Join(err, &guard.StaleError{Scope: scope, Offered: f.Token, Seen: now})
				}
				between()
				shared.set(false, f.Token)
				return nil
			}}
		},
	}
)

// offered says of each token that it is the newest.
func offered(ctx context.Context) (tokens.Token, error) {
	f, err := guard.From(ctx, scope)
	return f.Token, err
}

// story has two replicas, of which the first is overtaken: before a request that it gets, and
// in the middle of one; then it is started again. It returns what was admitted against
// the promise.
func story(t *testing.T, k kind) (wrong []string) {
	shared := &store{}
	var between func()
	a := serve(t, httpguard.New(fixed(), always(k(shared, func() {
		if f := between; f != nil {
			between = nil
			f()
		}
	})))(ok))
	b := serve(t, httpguard.New(fixed(), always(k(shared, func() {})))(ok))
	send := func(s *server, token string, want int) {
		if got := s.put(token); got.status != want {
			wrong = append(wrong, fmt.Sprintf("%s: got %d, want %d", token, got.status, want))
		}
	}
	send(a, "5", 200)
	send(a, "5", 200)
	send(b, "6", 200)
	send(a, "5", 412) // which it has claimed before
	send(a, "6", 200)
	between = func() { send(b, "7", 200) }
	send(a, "6", 412) // b admits 7 while a asks
	send(a, "7", 200)

	a.Close()
	a = serve(t, httpguard.New(fixed(), always(k(shared, func() {})))(ok))
	send(a, "6", 412)
	send(a, "7", 200)
	send(b, "8", 200)
	send(a, "7", 412)
	return wrong
}

func TestTwoReplicas(t *testing.T) {
	for name, k := range overtakenBefore {
		for _, wrong := range story(t, k) {
			t.Errorf("overtaken before %s: %s", name, wrong)
		}
	}
}

func TestTwoReplicasFindMutants(t *testing.T) {
	for name, k := range mutants {
		if len(story(t, k)) == 0 {
			t.Errorf("%s: nothing was noticed", name)
		}
	}
}

// A state that forgets is told from one that does not by the same story.
func TestForgetful(t *testing.T) {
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

// attempt is one request of many; begun, admitted and over count the events of all.
type attempt struct {
	token                 tokens.Token
	begun, admitted, over int64
	status                int
}

// Sixty-four requests with shuffled tokens, sixteen at the same time, at two replicas. None
// is admitted that began after one of a higher token had been.
func TestShuffledTokens(t *testing.T) {
	for _, options := range [][]httpguard.Option{nil, {httpguard.Drain()}} {
		for seed := range uint64(3) {
			attempts := shuffled(t, seed, options)
			if wrong := overtaken(attempts); wrong != "" {
				t.Errorf("seed %d: %s", seed, wrong)
			}
			greatest := attempts[0]
			for _, a := range attempts {
				if a.token > greatest.token {
					greatest = a
				}
				if a.status != 200 && a.status != 412 {
					t.Errorf("seed %d: %v: got %d", seed, a.token, a.status)
				}
			}
			if greatest.status != 200 {
				t.Errorf("seed %d: the greatest, %v: got %d", seed, greatest.token, greatest.status)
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
		attempts[n].admitted = events.Add(1)
	})
	var replicas [2]*server
	for i := range replicas {
		replicas[i] = serve(t, httpguard.New(fixed(), always(shared.replica()), options...)(handler))
	}
	var wg sync.WaitGroup
	room := make(chan struct{}, 16)
	for i, a := range attempts {
		room <- struct{}{}
		wg.Go(func() {
			s := replicas[i%2]
			r := request(t, "PUT", s.URL+"?n="+strconv.Itoa(i), http.Header{httpguard.HeaderToken: {a.token.String()}})
			a.begun = events.Add(1)
			a.status = do(t, s.Client(), r).status
			a.over = events.Add(1)
			<-room
		})
	}
	wg.Wait()
	return attempts
}

// overtaken looks for a request that was admitted though it began after the admission of a
// higher token.
func overtaken(attempts []*attempt) string {
	for _, late := range attempts {
		for _, high := range attempts {
			if late.admitted != 0 && high.admitted != 0 && high.token > late.token && high.admitted < late.begun {
				return fmt.Sprintf("%v was admitted, though it began (event %d) after %v had been admitted (event %d)", late.token, late.begun, high.token, high.admitted)
			}
		}
	}
	return ""
}

func TestOvertakenIsFound(t *testing.T) {
	if overtaken([]*attempt{{token: 6, begun: 1, admitted: 2}, {token: 5, begun: 3, admitted: 4}}) == "" {
		t.Error("a request that was admitted late is not found")
	}
}
