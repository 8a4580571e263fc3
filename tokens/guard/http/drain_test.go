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

// blockingHandler writes through a guard. It blocks requests with token 5 until they are released
// or, if cancelable is set, canceled.
type blockingHandler struct {
	guard      guard.Documents
	cancelable bool
	held       chan struct{} // receives when a request blocks
	release    chan struct{} // closed to unblock
	unblock    func()
	wrote      map[string]chan error // by token
	ended      chan error            // cancellation causes
}

func newBlockingHandler(g guard.Documents, cancelable bool) *blockingHandler {
	h := &blockingHandler{
		guard: g, cancelable: cancelable, held: make(chan struct{}, 8), release: make(chan struct{}),
		ended: make(chan error, 8), wrote: map[string]chan error{},
	}
	h.unblock = sync.OnceFunc(func() { close(h.release) })
	for _, token := range []string{"5", "6", "7"} {
		h.wrote[token] = make(chan error, 8)
	}
	return h
}

func (h *blockingHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	token := r.Header.Get(httpguard.HeaderToken)
	if token == "5" {
		h.held <- struct{}{}
		var end <-chan struct{}
		if h.cancelable {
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
		http.Error(w, "rejected by the store", http.StatusConflict)
	}
}

func receive[T any](t testing.TB, c <-chan T) (got T) {
	t.Helper()
	select {
	case got = <-c:
	case <-time.After(10 * time.Second):
		t.Fatal("timed out after 10s")
	}
	return got
}

func putAsync(s *server, token string) <-chan result {
	c := make(chan result, 1)
	go func() { c <- s.put(token) }()
	return c
}

func TestWithoutDrainStoreRejectsOlderRequest(t *testing.T) {
	shared := &store{}
	h := newBlockingHandler(shared.replica(), true)
	s := serve(t, httpguard.New(fixed(), fixedState(shared.replica()))(h))
	t.Cleanup(h.unblock) // before the server is closed
	old := putAsync(s, "5")
	receive(t, h.held)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	if err := receive(t, h.wrote["6"]); err != nil {
		t.Errorf("6 wrote: %v", err)
	}
	h.unblock()
	if got := receive(t, old); got.status != http.StatusConflict {
		t.Errorf("5: got %d %s, want the handler's response", got.status, got.body)
	}
	if err := receive(t, h.wrote["5"]); !errors.Is(err, guard.ErrStale) {
		t.Errorf("5 wrote: got %v, want ErrStale", err)
	}
	if shared.items["invoice"].Token != 6 {
		t.Errorf("the store has %+v", shared.items["invoice"])
	}
	wantStale(t, "5 again", s.put("5"), 5, 6)
}

func TestDrainCancelsOlderRequestsFirst(t *testing.T) {
	shared := &store{}
	h := newBlockingHandler(shared.replica(), true)
	s := serve(t, httpguard.New(fixed(), fixedState(shared.replica()), httpguard.Drain())(h))
	t.Cleanup(h.unblock)                                       // before the server is closed
	old := []<-chan result{putAsync(s, "5"), putAsync(s, "5")} // concurrent
	receive(t, h.held)
	receive(t, h.held)
	newer := putAsync(s, "6")
	if err := receive(t, h.wrote["6"]); err != nil {
		t.Errorf("6 wrote: %v", err)
	}
	for range old {
		var stale *guard.StaleError
		select {
		case cause := <-h.ended: // must precede the newer request's write
			if !errors.As(cause, &stale) || *stale != (guard.StaleError{Scope: scope, Offered: 5, Seen: 6}) {
				t.Errorf("5 was canceled by %v", cause)
			}
		default:
			t.Fatal("6 started while 5 was running")
		}
	}
	if got := receive(t, newer); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	for _, c := range old {
		if got := receive(t, c); got.status != http.StatusConflict {
			t.Errorf("5: got %d %s, want the handler's response", got.status, got.body)
		}
	}
}

// A waiting request fails if its own context ends or an even newer token arrives.
func TestDrainWaitsForUncancelableHandler(t *testing.T) {
	shared := &store{}
	h := newBlockingHandler(shared.replica(), false)
	claimed := make(chan tokens.Token, 8)
	g := shared.replica()
	state := fixedState(&hooked{Guard: g, highest: func(ctx context.Context) (tokens.Token, error) {
		current, err := g.HighestToken(ctx)
		claimed <- current
		return current, err
	}})
	shortCtx, cancel := context.WithCancel(t.Context())
	defer cancel()
	rejected := make(chan error, 8)
	guarded := httpguard.New(fixed(), state, httpguard.Drain(),
		httpguard.OnReject(func(_ *http.Request, err error) { rejected <- err }))(h)
	s := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/cancel" {
			r = r.WithContext(shortCtx)
		}
		guarded.ServeHTTP(w, r)
	}))
	t.Cleanup(h.unblock)

	old := putAsync(s, "5")
	receive(t, h.held)
	receive(t, claimed)
	short := make(chan result, 1)
	go func() {
		short <- do(t, s.Client(), request(t, "PUT", s.URL+"/cancel", http.Header{httpguard.HeaderToken: {"6"}}))
	}()
	receive(t, claimed)
	cancel()
	var p *httpguard.Problem
	if got := receive(t, short); got.status != 503 || !errors.As(got.err, &p) || p.Type != httpguard.TypeDraining ||
		p.Offered != "6" {
		t.Errorf("6, canceled: got %d %s", got.status, got.body)
	}
	receive(t, rejected)

	middle := putAsync(s, "6")
	receive(t, claimed)
	newest := putAsync(s, "7")
	receive(t, claimed)
	wantStale(t, "6, superseded while waiting", receive(t, middle), 6, 7)
	select {
	case got := <-newest:
		t.Errorf("7: got %d %s while 5 was running", got.status, got.body)
	default:
	}
	h.unblock()
	receive(t, old)
	if err := receive(t, h.wrote["5"]); !errors.Is(err, guard.ErrStale) {
		t.Errorf("5 wrote: got %v, want ErrStale", err)
	}
	if got := receive(t, newest); got.status != 200 {
		t.Errorf("7: got %d %s", got.status, got.body)
	}
	if len(h.wrote["6"]) != 0 {
		t.Error("6 reached the handler")
	}
}

func TestDrainCancelsRequestDuringTokenCheck(t *testing.T) {
	shared := &store{}
	g := shared.replica()
	read := make(chan struct{})
	state := fixedState(&hooked{Guard: g, highest: func(ctx context.Context) (tokens.Token, error) {
		current, err := g.HighestToken(ctx)
		if current == 5 {
			close(read)
			<-ctx.Done()
		}
		return current, err
	}})
	started := make(chan string, 2)
	s := serve(t,
		httpguard.New(fixed(), state, httpguard.Drain())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			started <- r.Header.Get(httpguard.HeaderToken)
		})))
	old := putAsync(s, "5")
	receive(t, read)
	if got := s.put("6"); got.status != 200 || receive(t, started) != "6" || len(started) != 0 {
		t.Errorf("6: got %d %s, or 5 reached the handler", got.status, got.body)
	}
	wantStale(t, "5", receive(t, old), 5, 6)
}

func TestDrainInterruptsBodyRead(t *testing.T) {
	for _, version := range []int{1, 2} {
		t.Run(fmt.Sprint("HTTP/", version), func(t *testing.T) {
			reading := make(chan struct{}, 1)
			readErr := make(chan error, 1)
			s := serveVersion(t, version,
				httpguard.New(fixed(), httpguard.InMemory(),
					httpguard.Drain())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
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
			receive(t, reading)
			r := request(t, "PUT", s.URL, http.Header{httpguard.HeaderToken: {"6"}})
			r.Body = io.NopCloser(strings.NewReader("invoice"))
			if got := do(t, s.Client(), r); got.status != 200 || got.body != "invoice" {
				t.Errorf("6: got %d %s", got.status, got.body)
			}
			if err := receive(t, readErr); !errors.Is(err, guard.ErrStale) {
				t.Errorf("5 read: %v, want ErrStale", err)
			}
			stopped.Close()
			receive(t, old)
			if got := s.put("6"); got.status != 200 {
				t.Errorf("6 afterwards: got %d %s", got.status, got.body)
			}
		})
	}
}

// The expired deadline may have canceled the context of later requests on the connection.
func TestDrainAtEOFClosesConnection(t *testing.T) {
	atEnd, set := make(chan struct{}), make(chan struct{})
	guarded := httpguard.New(fixed(), httpguard.InMemory(),
		httpguard.Drain())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
	}))
	s := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/eof" {
			r.Body = &eofHook{r.Body, func() { close(atEnd); <-set }}
			w = &deadlineSpy{w, set}
		}
		guarded.ServeHTTP(w, r)
	}))
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "PUT /eof HTTP/1.1\r\nHost: a\r\nFencing-Token: 5\r\nContent-Length: 1\r\n\r\nx")
	receive(t, atEnd)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err == nil {
		resp.Body.Close()
		t.Errorf("got %d, want a closed connection", resp.StatusCode)
	}
}

// eofHook calls a function before it returns EOF.
type eofHook struct {
	io.ReadCloser
	last func()
}

func (l *eofHook) Read(p []byte) (int, error) {
	n, err := l.ReadCloser.Read(p)
	if err == io.EOF {
		l.last()
	}
	return n, err
}

// deadlineSpy signals when the read deadline is set.
type deadlineSpy struct {
	http.ResponseWriter
	set chan struct{}
}

func (w *deadlineSpy) SetReadDeadline(t time.Time) error {
	defer close(w.set)
	return http.NewResponseController(w.ResponseWriter).SetReadDeadline(t)
}

func TestDrainInterruptsBodyClose(t *testing.T) {
	for _, version := range []int{1, 2} {
		t.Run(fmt.Sprint("HTTP/", version), func(t *testing.T) {
			started, closed := make(chan struct{}), make(chan error, 1)
			s := serveVersion(t, version,
				httpguard.New(fixed(), httpguard.InMemory(),
					httpguard.Drain())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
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
			receive(t, started)
			if got := receive(t, putAsync(s, "6")); got.status != 200 {
				t.Errorf("6: got %d %s", got.status, got.body)
			}
			if err := receive(t, closed); version == 1 && !errors.Is(err, guard.ErrStale) {
				t.Errorf("5 closed its body: %v, want ErrStale", err)
			}
			stopped.Close()
			receive(t, old)
		})
	}
}

func TestDrainPreventsRequestSmuggling(t *testing.T) {
	started := make(chan struct{})
	s := serve(t,
		httpguard.New(fixed(), httpguard.InMemory(),
			httpguard.Drain())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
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
	fmt.Fprintf(conn, "PUT /closes HTTP/1.1\r\nHost: a\r\nFencing-Token: 5\r\nContent-Length: %d\r\n\r\n",
		len(smuggled))
	receive(t, started)
	if got := receive(t, putAsync(s, "6")); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	io.WriteString(conn, smuggled)
	if all, err := io.ReadAll(conn); strings.Count(string(all), "HTTP/1.1 ") != 1 ||
		errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got %q, %v, want one response and a closed connection", all, err)
	}
}

func TestDrainAfterFullReadDeliversResponse(t *testing.T) {
	started := make(chan struct{})
	s := serve(t,
		httpguard.New(fixed(), httpguard.InMemory(),
			httpguard.Drain())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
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
	old := make(chan result, 1)
	go func() { old <- do(t, s.Client(), r) }()
	receive(t, started)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	wantStale(t, "5", receive(t, old), 5, 6)
}

// A SQL claim waits for the transactions of older requests, so Drain must cancel those first.
func TestDrainCancelsBeforeClaim(t *testing.T) {
	shared := &store{}
	h, g := newBlockingHandler(shared.replica(), true), shared.replica()
	state := fixedState(&hooked{Guard: g, claim: func(ctx context.Context) error {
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
	t.Cleanup(h.unblock)
	old := putAsync(s, "5")
	receive(t, h.held)
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s, want 200", got.status, got.body)
	}
	h.unblock()
	receive(t, old)
}
