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

func TestInjectorAppliesFaults(t *testing.T) {
	for _, c := range []struct {
		fault            Fault
		sent, after      int // before and after Release
		wantErr, waiting bool
	}{
		{fault: Pass, sent: 1, after: 1},
		{fault: DropRequest, wantErr: true},
		{fault: DropResponse, sent: 1, after: 1, wantErr: true},
		{fault: Delay, after: 1, wantErr: true},
		{fault: Hold, after: 1, waiting: true},
	} {
		bubble.Test(t, func(t *testing.T) {
			var inj Injector
			inj.Plan(func(int) Fault { return c.fault })
			sent := 0
			result := make(chan error, 1)
			go func() { result <- inj.Do(t.Context(), func(context.Context) error { sent++; return nil }) }()
			synctest.Wait()
			if sent != c.sent {
				t.Errorf("fault %d: sent %d times before Release, want %d", c.fault, sent, c.sent)
			}
			if got := len(result) == 0; got != c.waiting {
				t.Errorf("fault %d: caller blocked = %v, want %v", c.fault, got, c.waiting)
			}
			inj.Release()
			synctest.Wait()
			if sent != c.after {
				t.Errorf("fault %d: sent %d times after Release, want %d", c.fault, sent, c.after)
			}
			if err := <-result; errors.Is(err, ErrDisconnected) != c.wantErr {
				t.Errorf("fault %d: got %v, want disconnected = %v", c.fault, err, c.wantErr)
			}
		})
	}
}

func TestCanceledHeldRequestIsDeliveredOnRelease(t *testing.T) {
	var inj Injector
	inj.Plan(func(int) Fault { return Hold })
	ctx, cancel := context.WithCancel(t.Context())
	result, sent := make(chan error), 0
	go func() {
		result <- inj.Do(ctx, func(ctx context.Context) error { sent++; return ctx.Err() })
	}()
	if err := inj.Await(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	cancel()
	if err := <-result; !errors.Is(err, ErrDisconnected) || !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want ErrDisconnected and context.Canceled", err)
	}
	if inj.Release(); sent != 1 {
		t.Errorf("sent %d times, want once", sent)
	}
}

func TestMaxInFlightCountsHeldRequests(t *testing.T) {
	var inj Injector
	inj.Plan(func(int) Fault { return Hold })
	var group sync.WaitGroup
	for range 16 {
		group.Go(func() { _ = inj.Do(t.Context(), func(context.Context) error { return nil }) })
	}
	if err := inj.Await(t.Context(), 16); err != nil {
		t.Fatal(err)
	}
	inj.Release()
	group.Wait()
	if inj.MaxInFlight() != 16 || inj.Count() != 16 {
		t.Errorf("got MaxInFlight %d, Count %d, want 16", inj.MaxInFlight(), inj.Count())
	}
}

func TestTransportInjectsOnlyIntoWrites(t *testing.T) {
	var mu sync.Mutex
	var got []string
	server := httptest.NewServer(http.HandlerFunc(func(inj http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		mu.Lock()
		defer mu.Unlock()
		got = append(got, r.Method+" "+string(body))
		fmt.Fprintf(inj, "response %d", len(got))
	}))
	defer server.Close()
	var inj Injector
	faults := []Fault{Pass, DropResponse, Delay, DropRequest}
	inj.Plan(func(n int) Fault { return faults[n] })
	client := &http.Client{
		Transport: inj.Transport(server.Client().Transport, func(r *http.Request) bool {
			return r.Method == http.MethodPut
		}),
	}
	put := func(body string) error {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPut, server.URL, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		result, err := client.Do(r)
		if err != nil {
			return err
		}
		defer result.Body.Close()
		if text, err := io.ReadAll(result.Body); string(text) != "response 1" {
			t.Errorf("got response %q (%v)", text, err)
		}
		return nil
	}
	for i, fault := range faults {
		if err := put(fmt.Sprint(i)); errors.Is(err, ErrDisconnected) != (fault != Pass) {
			t.Errorf("fault %d: got %v", fault, err)
		}
	}
	result, err := client.Get(server.URL)
	if err != nil {
		t.Fatal(err)
	}
	result.Body.Close()
	inj.Release()
	if want := []string{"PUT 0", "PUT 1", "GET ", "PUT 2"}; !slices.Equal(got, want) {
		t.Errorf("the server got %q, want %q", got, want)
	}
	server.Client().CloseIdleConnections()
}
