package guardtest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestFates(t *testing.T) {
	for _, c := range []struct {
		fate             Fault
		sent, after      int // before and after Release
		wantErr, waiting bool
	}{
		{fate: Pass, sent: 1, after: 1},
		{fate: DropRequest, wantErr: true},
		{fate: DropResponse, sent: 1, after: 1, wantErr: true},
		{fate: Delay, after: 1, wantErr: true},
		{fate: Hold, after: 1, waiting: true},
	} {
		bubble.Test(t, func(t *testing.T) {
			var w Injector
			w.Plan(func(int) Fault { return c.fate })
			sent := 0
			answer := make(chan error, 1)
			go func() { answer <- w.Do(t.Context(), func(context.Context) error { sent++; return nil }) }()
			synctest.Wait()
			if sent != c.sent {
				t.Errorf("fate %d: sent %d times before Release, want %d", c.fate, sent, c.sent)
			}
			if got := len(answer) == 0; got != c.waiting {
				t.Errorf("fate %d: the caller waits: %v, want %v", c.fate, got, c.waiting)
			}
			w.Release()
			synctest.Wait()
			if sent != c.after {
				t.Errorf("fate %d: sent %d times after Release, want %d", c.fate, sent, c.after)
			}
			if err := <-answer; errors.Is(err, ErrDisconnected) != c.wantErr {
				t.Errorf("fate %d: got %v, cut: want %v", c.fate, err, c.wantErr)
			}
		})
	}
}

func TestHeldRequestOfEndedContextIsCarriedOutLater(t *testing.T) {
	var w Injector
	w.Plan(func(int) Fault { return Hold })
	ctx, cancel := context.WithCancel(t.Context())
	answer, sent := make(chan error), 0
	go func() {
		answer <- w.Do(ctx, func(ctx context.Context) error { sent++; return ctx.Err() })
	}()
	if err := w.Await(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	cancel()
	if err := <-answer; !errors.Is(err, ErrDisconnected) || !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want both ErrDisconnected and the context's", err)
	}
	if w.Release(); sent != 1 {
		t.Errorf("sent %d times, want once", sent)
	}
}

func TestMostCountsWhatIsHeld(t *testing.T) {
	var w Injector
	w.Plan(func(int) Fault { return Hold })
	var group sync.WaitGroup
	for range 16 {
		group.Go(func() { _ = w.Do(t.Context(), func(context.Context) error { return nil }) })
	}
	if err := w.Await(t.Context(), 16); err != nil {
		t.Fatal(err)
	}
	w.Release()
	group.Wait()
	if w.MaxInFlight() != 16 || w.Count() != 16 {
		t.Errorf("got most %d, count %d, want 16", w.MaxInFlight(), w.Count())
	}
}

func TestTransport(t *testing.T) {
	var mu sync.Mutex
	var got []string
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		mu.Lock()
		defer mu.Unlock()
		got = append(got, r.Method+" "+string(body))
		fmt.Fprintf(w, "answer %d", len(got))
	}))
	defer server.Close()
	var w Injector
	fates := []Fault{Pass, DropResponse, Delay, DropRequest}
	w.Plan(func(n int) Fault { return fates[n] })
	client := &http.Client{Transport: w.Transport(server.Client().Transport, func(r *http.Request) bool { return r.Method == http.MethodPut })}
	put := func(body string) error {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPut, server.URL, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		answer, err := client.Do(r)
		if err != nil {
			return err
		}
		defer answer.Body.Close()
		if text, err := io.ReadAll(answer.Body); string(text) != "answer 1" {
			t.Errorf("got answer %q (%v)", text, err)
		}
		return nil
	}
	for i, fate := range fates {
		if err := put(fmt.Sprint(i)); errors.Is(err, ErrDisconnected) != (fate != Pass) {
			t.Errorf("fate %d: got %v", fate, err)
		}
	}
	answer, err := client.Get(server.URL)
	if err != nil {
		t.Fatal(err)
	}
	answer.Body.Close()
	w.Release()
	if want := []string{"PUT 0", "PUT 1", "GET ", "PUT 2"}; !slices.Equal(got, want) {
		t.Errorf("the server got %q, want %q", got, want)
	}
	server.Client().CloseIdleConnections()
}
