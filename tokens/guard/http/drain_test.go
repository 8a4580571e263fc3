package httpguard_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

// holding is a handler that holds requests of token 5 until they are let go, or ended where
// it heeds that, and then has each write by the guard.
type holding struct {
	guard   guard.Documents
	heeds   bool
	held    chan struct{} // a request of 5 has come
	release chan struct{} // closed: it goes on
	letGo   func()
	wrote   map[string]chan error // by token
	ended   chan error            // why a request of 5 was ended
}

func newHolding(g guard.Documents, heeds bool) *holding {
	h := &holding{guard: g, heeds: heeds, held: make(chan struct{}, 8), release: make(chan struct{}), ended: make(chan error, 8), wrote: map[string]chan error{}}
	h.letGo = sync.OnceFunc(func() { close(h.release) })
	for _, token := range []string{"5", "6", "7"} {
		h.wrote[token] = make(chan error, 8)
	}
	return h
}

func (h *holding) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	token := r.Header.Get(httpguard.HeaderToken)
	if token == "5" {
		h.held <- struct{}{}
		var end <-chan struct{}
		if h.heeds {
			end = r.Context().Done()
		}
		select {
		case <-h.release:
		case <-end:
			h.ended <- context.Cause(r.Context())
			http.Error(w, "ended", http.StatusConflict)
			return
		}
	}
	err := h.guard.Put(r.Context(), "invoice", []byte(token))
	h.wrote[token] <- err
	if errors.Is(err, guard.ErrStale) {
		http.Error(w, "the store has refused it", http.StatusConflict)
	}
}

// take receives what has to come.
func take[T any](t testing.TB, c <-chan T) (got T) {
	t.Helper()
	select {
	case got = <-c:
	case <-time.After(10 * time.Second):
		t.Fatal("waited for 10 s")
	}
	return got
}

// later sends a request of its own goroutine.
func later(s *server, token string) <-chan answer {
	c := make(chan answer, 1)
	go func() { c <- s.put(token) }()
	return c
}

// Without Drain an older request finishes after the newer one was answered, which is all
// that is promised; its own guarded write is refused.
func TestHeldWithoutDrain(t *testing.T) {
	shared := &store{}
	h := newHolding(shared.replica(), true)
	s := serve(t, httpguard.New(fixed(), always(shared.replica()))(h))
	t.Cleanup(h.letGo) // before the server is closed
	old := later(s, "5")
	take(t, h.held)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	if err := take(t, h.wrote["6"]); err != nil {
		t.Errorf("6 wrote: %v", err)
	}
	h.letGo()
	if got := take(t, old); got.status != http.StatusConflict {
		t.Errorf("5: got %d %s, want it to finish, and the handler's own answer", got.status, got.body)
	}
	if err := take(t, h.wrote["5"]); !errors.Is(err, guard.ErrStale) {
		t.Errorf("5 wrote: got %v, want ErrStale", err)
	}
	if shared.items["invoice"].Token != 6 {
		t.Errorf("the store has %+v", shared.items["invoice"])
	}
	wantStale(t, "5 again", s.put("5"), 5, 6)
}

// With Drain it is ended, and has ended when the newer one's handler starts.
func TestHeldWithDrain(t *testing.T) {
	shared := &store{}
	h := newHolding(shared.replica(), true)
	s := serve(t, httpguard.New(fixed(), always(shared.replica()), httpguard.Drain())(h))
	t.Cleanup(h.letGo)                                   // before the server is closed
	old := []<-chan answer{later(s, "5"), later(s, "5")} // side by side
	take(t, h.held)
	take(t, h.held)
	newer := later(s, "6")
	if err := take(t, h.wrote["6"]); err != nil {
		t.Errorf("6 wrote: %v", err)
	}
	for range old {
		var stale *guard.StaleError
		select {
		case cause := <-h.ended: // before the newer one has written
			if !errors.As(cause, &stale) || *stale != (guard.StaleError{Scope: scope, Offered: 5, Seen: 6}) {
				t.Errorf("5 was ended by %v", cause)
			}
		default:
			t.Fatal("6 was carried out while 5 was")
		}
	}
	if got := take(t, newer); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	for _, c := range old {
		if got := take(t, c); got.status != http.StatusConflict {
			t.Errorf("5: got %d %s, want the handler's own answer", got.status, got.body)
		}
	}
}

// One that does not heed its context is waited for, as long as the newer one's context
// lasts; one that waits and is overtaken itself is never carried out.
func TestDrainWaits(t *testing.T) {
	shared := &store{}
	h := newHolding(shared.replica(), false)
	claimed := make(chan tokens.Token, 8)
	g := shared.replica()
	state := always(&hooked{Guard: g, newest: func(ctx context.Context) (tokens.Token, error) {
		now, err := g.HighestToken(ctx)
		claimed <- now
		return now, err
	}})
	impatient, giveUp := context.WithCancel(t.Context())
	defer giveUp()
	answered := make(chan error, 8)
	guarded := httpguard.New(fixed(), state, httpguard.Drain(), httpguard.OnReject(func(_ *http.Request, err error) { answered <- err }))(h)
	s := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/impatient" {
			r = r.WithContext(impatient)
		}
		guarded.ServeHTTP(w, r)
	}))
	t.Cleanup(h.letGo)

	old := later(s, "5")
	take(t, h.held)
	take(t, claimed)
	short := make(chan answer, 1)
	go func() {
		short <- do(t, s.Client(), request(t, "PUT", s.URL+"/impatient", http.Header{httpguard.HeaderToken: {"6"}}))
	}()
	take(t, claimed)
	giveUp()
	var p *httpguard.Problem
	if got := take(t, short); got.status != 503 || !errors.As(got.err, &p) || p.Type != httpguard.TypeDraining || p.Offered != "6" {
		t.Errorf("6, impatient: got %d %s", got.status, got.body)
	}
	take(t, answered)

	middle := later(s, "6")
	take(t, claimed)
	newest := later(s, "7")
	take(t, claimed)
	wantStale(t, "6, overtaken as it waited", take(t, middle), 6, 7)
	select {
	case got := <-newest:
		t.Errorf("7: got %d %s while 5 was carried out", got.status, got.body)
	default:
	}
	h.letGo()
	take(t, old)
	if err := take(t, h.wrote["5"]); !errors.Is(err, guard.ErrStale) {
		t.Errorf("5 wrote: got %v, want ErrStale", err)
	}
	if got := take(t, newest); got.status != 200 {
		t.Errorf("7: got %d %s", got.status, got.body)
	}
	if len(h.wrote["6"]) != 0 {
		t.Error("6 was carried out")
	}
}

// A request that has been told it is the newest, but has not started, is waited for as well.
func TestDrainKnowsWhoAsks(t *testing.T) {
	shared := &store{}
	g := shared.replica()
	read := make(chan struct{})
	state := always(&hooked{Guard: g, newest: func(ctx context.Context) (tokens.Token, error) {
		now, err := g.HighestToken(ctx)
		if now == 5 {
			close(read)
			<-ctx.Done()
		}
		return now, err
	}})
	started := make(chan string, 2)
	s := serve(t, httpguard.New(fixed(), state, httpguard.Drain())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		started <- r.Header.Get(httpguard.HeaderToken)
	})))
	old := later(s, "5")
	take(t, read)
	if got := s.put("6"); got.status != 200 || take(t, started) != "6" || len(started) != 0 {
		t.Errorf("6: got %d %s, or 5 was carried out", got.status, got.body)
	}
	wantStale(t, "5", take(t, old), 5, 6)
}

// A caller that stops in the middle of a body does not hold up the next one; over HTTP/1 its
// connection is closed, over HTTP/2 only the stream ends.
func TestDrainWakesBodies(t *testing.T) {
	for _, version := range []int{1, 2} {
		t.Run(fmt.Sprint("HTTP/", version), func(t *testing.T) {
			reading := make(chan struct{}, 1)
			readErr := make(chan error, 1)
			s := serveVersion(t, version, httpguard.New(fixed(), httpguard.InMemory(), httpguard.Drain())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Header.Get(httpguard.HeaderToken) != "5" {
					io.Copy(w, r.Body)
					return
				}
				b := make([]byte, 1)
				io.ReadFull(r.Body, b)
				reading <- struct{}{}
				_, err := io.ReadAll(r.Body)
				readErr <- err
				http.Error(w, "gone", http.StatusConflict)
			})))
			body, stopped := io.Pipe()
			defer stopped.Close()
			old := make(chan error, 1)
			go func() {
				r := request(t, "PUT", s.URL, http.Header{httpguard.HeaderToken: {"5"}})
				r.Body = body
				resp, err := s.Client().Do(r)
				if err == nil {
					resp.Body.Close()
				}
				old <- err
			}()
			io.WriteString(stopped, "x")
			take(t, reading)
			r := request(t, "PUT", s.URL, http.Header{httpguard.HeaderToken: {"6"}})
			r.Body = io.NopCloser(strings.NewReader("invoice"))
			if got := do(t, s.Client(), r); got.status != 200 || got.body != "invoice" {
				t.Errorf("6: got %d %s", got.status, got.body)
			}
			if err := take(t, readErr); !errors.Is(err, guard.ErrStale) {
				t.Errorf("5 read: %v, want ErrStale", err)
			}
			stopped.Close()
			take(t, old)
			if got := s.put("6"); got.status != 200 {
				t.Errorf("6 afterwards: got %d %s", got.status, got.body)
			}
		})
	}
}

// Where the body ended at the moment at which its request was superseded, the connection is
// closed: the deadline may have ended the context of all its later requests.
func TestDrainSpoiltConnection(t *testing.T) {
	atEnd, set := make(chan struct{}), make(chan struct{})
	guarded := httpguard.New(fixed(), httpguard.InMemory(), httpguard.Drain())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
	}))
	s := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/lingering" {
			r.Body = &lingering{r.Body, func() { close(atEnd); <-set }}
			w = &telling{w, set}
		}
		guarded.ServeHTTP(w, r)
	}))
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "PUT /lingering HTTP/1.1\r\nHost: a\r\nFencing-Token: 5\r\nContent-Length: 1\r\n\r\nx")
	take(t, atEnd)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err == nil {
		resp.Body.Close()
		t.Errorf("got %d, want a closed connection", resp.StatusCode)
	}
}

// lingering is a body of which something is done at its end, before that is told.
type lingering struct {
	io.ReadCloser
	last func()
}

func (l *lingering) Read(p []byte) (int, error) {
	n, err := l.ReadCloser.Read(p)
	if err == io.EOF {
		l.last()
	}
	return n, err
}

// telling tells when a deadline was set.
type telling struct {
	http.ResponseWriter
	set chan struct{}
}

func (w *telling) SetReadDeadline(t time.Time) error {
	defer close(w.set)
	return http.NewResponseController(w.ResponseWriter).SetReadDeadline(t)
}

// A handler that closes a body whose caller has stopped does not hold up the next one either.
func TestDrainWakesClose(t *testing.T) {
	for _, version := range []int{1, 2} {
		t.Run(fmt.Sprint("HTTP/", version), func(t *testing.T) {
			started, closed := make(chan struct{}), make(chan error, 1)
			s := serveVersion(t, version, httpguard.New(fixed(), httpguard.InMemory(), httpguard.Drain())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				if r.Header.Get(httpguard.HeaderToken) == "5" {
					close(started)
					<-r.Context().Done()
					closed <- r.Body.Close()
				}
			})))
			body, stopped := io.Pipe()
			t.Cleanup(func() { stopped.Close() }) // before the server is closed
			old := make(chan struct{})
			go func() {
				defer close(old)
				r := request(t, "PUT", s.URL, http.Header{httpguard.HeaderToken: {"5"}})
				r.Body = body
				if resp, err := s.Client().Do(r); err == nil {
					resp.Body.Close()
				}
			}()
			io.WriteString(stopped, "x")
			take(t, started)
			if got := take(t, later(s, "6")); got.status != 200 {
				t.Errorf("6: got %d %s", got.status, got.body)
			}
			if err := take(t, closed); version == 1 && !errors.Is(err, guard.ErrStale) {
				t.Errorf("5 closed its body: %v, want ErrStale", err)
			}
			stopped.Close()
			take(t, old)
		})
	}
}

// The rest of a body whose Close was cut short is not taken for a request.
func TestDrainClosedConnection(t *testing.T) {
	started := make(chan struct{})
	s := serve(t, httpguard.New(fixed(), httpguard.InMemory(), httpguard.Drain())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/closes" {
			return
		}
		http.NewResponseController(w).EnableFullDuplex()
		http.NewResponseController(w).Flush()
		close(started)
		<-r.Context().Done()
		r.Body.Close()
	})))
	const smuggled = "PUT / HTTP/1.1\r\nHost: a\r\nFencing-Token: 6\r\n\r\n"
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(10 * time.Second))
	fmt.Fprintf(conn, "PUT /closes HTTP/1.1\r\nHost: a\r\nFencing-Token: 5\r\nContent-Length: %d\r\n\r\n", len(smuggled))
	take(t, started)
	if got := take(t, later(s, "6")); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	io.WriteString(conn, smuggled)
	if all, err := io.ReadAll(conn); strings.Count(string(all), "HTTP/1.1 ") != 1 || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got %q, %v, want one answer and a closed connection", all, err)
	}
}

// One that was read to its end is closed without more, and the answer arrives.
func TestDrainClosesWhatWasRead(t *testing.T) {
	started := make(chan struct{})
	s := serve(t, httpguard.New(fixed(), httpguard.InMemory(), httpguard.Drain())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer r.Body.Close()
		io.Copy(io.Discard, r.Body)
		if r.Header.Get(httpguard.HeaderToken) == "5" {
			close(started)
			<-r.Context().Done()
			httpguard.WriteError(w, r, context.Cause(r.Context()))
		}
	})))
	r := request(t, "PUT", s.URL, http.Header{httpguard.HeaderToken: {"5"}})
	r.Body = io.NopCloser(strings.NewReader("invoice"))
	old := make(chan answer, 1)
	go func() { old <- do(t, s.Client(), r) }()
	take(t, started)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	wantStale(t, "5", take(t, old), 5, 6)
}

// A claim at a SQL database waits for the transactions of older requests, which end only with
// their contexts.
func TestDrainEndsWhatHoldsUpTheClaim(t *testing.T) {
	shared := &store{}
	h, g := newHolding(shared.replica(), true), shared.replica()
	state := always(&hooked{Guard: g, claim: func(ctx context.Context) error {
		if f, _ := guard.From(ctx, scope); f.Token == 6 {
			select {
			case <-h.ended:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		return g.Claim(ctx)
	}})
	s := serve(t, httpguard.New(fixed(), state, httpguard.Drain())(h))
	t.Cleanup(h.letGo)
	old := later(s, "5")
	take(t, h.held)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s, want 200", got.status, got.body)
	}
	h.letGo()
	take(t, old)
}
