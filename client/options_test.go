package client

import (
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
)

func TestDefaultOwnerDescribesProcess(t *testing.T) {
	t.Setenv("COORDD_SITE", "aws")
	if o := newOptions(nil).owner; o.Label != "client.test" || o.Site != "aws" || o.PID != uint32(os.Getpid()) {
		t.Errorf("got %+v, want the program's name and this process's id", o)
	}
	program := os.Args[0]
	defer func() { os.Args[0] = program }()
	os.Args[0] = strings.Repeat("long", 100)
	if got, want := newOptions(nil).owner, (leases.Owner{PID: uint32(os.Getpid())}); got != want {
		t.Errorf("with an invalid program name: got %+v, want %+v", got, want)
	}
}

func TestOptionsOverrideDefaults(t *testing.T) {
	o := newOptions([]Option{WithLogger(nil), WithOwner(leases.Owner{Label: "me"})})
	if o.owner.Label != "me" || o.logger == nil {
		t.Errorf("got %+v", o)
	}
	first, second := New(newCluster()), New(newCluster())
	defer closeClient(t, first)
	defer closeClient(t, second)
	if a, b := first.session, second.session; a == b || a.IsZero() {
		t.Errorf("got sessions %v and %v, want two drawn at random", a, b)
	}
	var logged strings.Builder
	o = newOptions([]Option{WithLogger(slog.New(slog.NewTextHandler(&logged, nil)))})
	o.logger.Info("hello")
	o.flushLog(t.Context())
	if !strings.Contains(logged.String(), "hello") {
		t.Error("the log is not the one that was set")
	}
}

func TestAttributesAreCopied(t *testing.T) {
	b := []byte("before")
	option := WithAttributes(b)
	copy(b, "after!")
	var w leaseOptions
	if option(&w); string(w.attributes) != "before" {
		t.Errorf("got %q, want %q", w.attributes, "before")
	}
}

func TestWithLabelKeepsOtherOwnerFields(t *testing.T) {
	w := leaseOptions{owner: leases.Owner{Label: "program", Host: "host7", PID: 12}}
	WithLabel("billing")(&w)
	if want := (leases.Owner{Label: "billing", Host: "host7", PID: 12}); w.owner != want {
		t.Errorf("got %+v, want %+v", w.owner, want)
	}
}

func TestDialValidatesWithoutConnecting(t *testing.T) {
	_, err := Dial(nil)
	mustBe(t, "Dial without addresses", err, leases.ErrInvalid)
	start := time.Now()
	c, err := Dial([]string{"192.0.2.1:7420"})
	if err != nil || time.Since(start) > 5*time.Second {
		t.Fatalf("Dial: got %v after %v, want no error and no I/O", err, time.Since(start))
	}
	closeClient(t, c)
}

func TestWithRenewals(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		for _, n := range []int{-1, 3, 101} {
			_, err := a.TryAcquire(t.Context(), "x", WithRenewals(n))
			mustBe(t, "TryAcquire", err, leases.ErrInvalid)
		}
		acquire(t, a, "x", WithRenewals(20))
		time.Sleep(DefaultTTL)
		if n := len(c.callsOf("renew")); n < 20 || n > 22 {
			t.Errorf("got %d renewals in one TTL, want 20 to 22 with jitter", n)
		}
	})
}
