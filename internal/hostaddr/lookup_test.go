package hostaddr

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestLookupOutlastsItsCallers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		type response struct {
			ip  string
			err error
		}
		responses := make(chan response, 1)
		r := &resolver{lookupHost: func(ctx context.Context, _ string) ([]string, error) {
			select {
			case <-time.After(5 * time.Second): // the first nameserver is silent
			case <-ctx.Done():
				return nil, ctx.Err()
			}
			next := <-responses
			if next.err != nil {
				return nil, next.err
			}
			return []string{next.ip}, nil
		}}
		try := func(want string, wantErr error, wantTime time.Duration) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			start := time.Now()
			got, err := r.resolve(ctx, "n1")
			if took := time.Since(start); !errors.Is(err, wantErr) || took != wantTime ||
				err == nil && !slices.Equal(got, []string{want}) {
				t.Fatalf("got %v, %v after %v, want %q, %v after %v", got, err, took, want, wantErr, wantTime)
			}
		}
		finish := func(with response) {
			responses <- with
			time.Sleep(LookupTimeout)
		}
		responses <- response{ip: "10.0.0.1"}
		try("", context.DeadlineExceeded, 2*time.Second)
		try("", context.DeadlineExceeded, 2*time.Second)
		try("10.0.0.1", nil, time.Second)

		try("10.0.0.1", nil, staleAfter)
		finish(response{ip: "10.0.0.2"})
		try("10.0.0.2", nil, staleAfter)
		finish(response{err: &net.DNSError{IsTemporary: true}})
		try("10.0.0.2", nil, staleAfter)
		finish(response{err: &net.DNSError{IsNotFound: true}})
		try("", context.DeadlineExceeded, 2*time.Second)
		finish(response{ip: "10.0.0.3"})
	})
}

func TestDialerResolvesNames(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	for _, host := range []string{"localhost", "127.0.0.1", ""} {
		conn, err := Dialer(&net.Dialer{})(t.Context(), "tcp", net.JoinHostPort(host, port))
		if err != nil {
			t.Fatalf("host %q: %v", host, err)
		}
		conn.Close()
	}
}

func TestDialAnySkipsBadAddresses(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		refused := errors.New("refused")
		good, _ := net.Pipe()
		late, latePeer := net.Pipe()
		dial := func(ctx context.Context, ip string) (net.Conn, error) {
			switch ip {
			case "good":
				return good, nil
			case "late":
				<-ctx.Done()
				return late, nil
			}
			return nil, refused
		}
		start := time.Now()
		conn, err := dialAny(t.Context(), []string{"down", "late", "good"}, dial)
		if took := time.Since(start); conn != good || err != nil || took != headStart {
			t.Errorf("got %v, %v after %v, want the good connection after %v", conn, err, took, headStart)
		}
		if _, err := latePeer.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("got %v, want the late connection closed", err)
		}
		if _, err := dialAny(t.Context(), []string{"down", "down"}, dial); !errors.Is(err, refused) {
			t.Errorf("got %v, want %v", err, refused)
		}
	})
}

func TestLookupUsesAReplacedDefaultResolver(t *testing.T) {
	original := net.DefaultResolver
	t.Cleanup(func() { net.DefaultResolver = original })

	var used atomic.Bool
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		used.Store(true)
		return nil, io.ErrClosedPipe
	}}

	if _, err := Lookup(t.Context(), "store.example."); !used.Load() {
		t.Errorf("the lookup bypassed the application's resolver, and returned %v", err)
	}
}
