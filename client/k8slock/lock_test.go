package k8slock

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-logr/logr"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	"k8s.io/klog/v2"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

// The Kubernetes defaults.
const (
	leaseDuration = 15 * time.Second
	renewDeadline = 10 * time.Second
	retryPeriod   = 2 * time.Second
)

// record returns an election record that names this candidate.
func (k *candidate) record(transitions int) resourcelock.LeaderElectionRecord {
	now := metav1.Now()
	return resourcelock.LeaderElectionRecord{
		HolderIdentity: k.Identity(), LeaseDurationSeconds: int(leaseDuration / time.Second),
		AcquireTime: now, RenewTime: now, LeaderTransitions: transitions,
	}
}

// lead acquires the lease.
func (k *candidate) lead(transitions int) {
	k.t.Helper()
	if err := k.Create(k.t.Context(), k.record(transitions)); err != nil {
		k.t.Fatalf("%s is not granted the lease: %v", k.identity, err)
	}
	k.RecordEvent("became leader")
}

// update calls Update with the timeout that leaderelection uses.
func (k *candidate) update(r resourcelock.LeaderElectionRecord) error {
	ctx, cancel := context.WithTimeout(k.t.Context(), renewDeadline)
	defer cancel()
	return k.Update(ctx, r)
}

func (k *candidate) mustGet() (*resourcelock.LeaderElectionRecord, []byte) {
	k.t.Helper()
	r, raw, err := k.Get(k.t.Context())
	if err != nil {
		k.t.Fatalf("%s: Get: %v", k.identity, err)
	}
	return r, raw
}

// remaining returns the time until the latest lease expires.
func (k *candidate) remaining() time.Duration { return k.latest.Deadline().Sub(k.clock.Now()) }

func (c *cluster) isFree(name string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.get(name) == nil
}

func TestNewRejectsInvalidNameOrIdentity(t *testing.T) {
	c := client.New(&site{cluster: newCluster()})
	for _, tt := range []struct{ name, identity, field string }{
		{"", "a", "name"},
		{"@x", "a", "name"},
		{"x", "", "identity"},
		{"x", strings.Repeat("a", leases.MaxLabel+1), "owner label"},
		{"x", "a\n", "owner label"},
	} {
		_, err := New(c, tt.name, Identity(tt.identity))
		var invalid *leases.InvalidError
		if !errors.As(err, &invalid) || invalid.Field != tt.field {
			t.Errorf("New(%q, %q): got %v, want the %s rejected", tt.name, tt.identity, err, tt.field)
		}
	}
}

func TestDefaultIdentitiesAreUnique(t *testing.T) {
	c := client.New(&site{cluster: newCluster()})
	a, err := New(c, "x")
	if err != nil {
		t.Fatal(err)
	}
	b, err := New(c, "x")
	if err != nil {
		t.Fatal(err)
	}
	if a.Identity() == "" || a.Identity() == b.Identity() {
		t.Errorf("got the identities %q and %q, want two", a.Identity(), b.Identity())
	}
	if got, want := a.Describe(), "coordd/x"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestGetReflectsLeaseState(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		if _, _, err := b.Get(t.Context()); !apierrors.IsNotFound(err) {
			t.Errorf("a name that was never held: got %v, want not found", err)
		}
		start := time.Now()
		a.lead(6)
		r, raw := b.mustGet()
		if r.HolderIdentity != "a" || r.LeaseDurationSeconds != 15 || r.LeaderTransitions != 6 ||
			!r.AcquireTime.Time.Equal(start) {
			t.Errorf("another candidate leads: got %+v", r)
		}
		time.Sleep(leaseDuration / 2)
		later, again := b.mustGet()
		if bytes.Equal(raw, again) || !later.RenewTime.After(r.RenewTime.Time) || later.RenewTime.After(time.Now()) {
			t.Errorf("after renewals: got %s after %s, want a change in the time of renewal", again, raw)
		}
		if own, _ := a.mustGet(); own.HolderIdentity != "a" || own.LeaderTransitions != 6 {
			t.Errorf("own record: got %+v", own)
		}
		if err := a.update(resourcelock.LeaderElectionRecord{}); err != nil {
			t.Fatal(err)
		}
		if r, _ := b.mustGet(); r.HolderIdentity != "" || r.LeaderTransitions != 6 {
			t.Errorf("once it is released: got %+v, want no holder, and the same transitions", r)
		}
		if r, _ := c.candidate(t, "c").mustGet(); r.HolderIdentity != "" || r.LeaderTransitions != 0 {
			t.Errorf("with unknown transitions: got %+v", r)
		}
		b.lead(7)
		if r, _ := c.candidate(t, "d").mustGet(); r.HolderIdentity != "b" || r.LeaderTransitions != 7 {
			t.Errorf("next leader: got %+v", r)
		}
	})
}

func TestGetReportsForeignHolderAsLeader(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		owner := leases.Owner{Label: "by hand", Host: "h", PID: 7}
		for _, attributes := range []string{"", "anything", "{}", `{"leaderTransitions":"x"}`} {
			lease, err := a.client.TryAcquire(t.Context(), "x", client.WithTTL(1500*time.Millisecond),
				client.WithLeaseOwner(owner), client.WithAttributes([]byte(attributes)))
			if err != nil {
				t.Fatal(err)
			}
			if r, _ := b.mustGet(); r.HolderIdentity != "by hand on h (pid 7)" || r.LeaseDurationSeconds != 2 {
				t.Errorf("with attributes %q: got %+v", attributes, r)
			}
			if err := lease.Release(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	})
}

func TestRequestsTimeOut(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.candidate(t, "a")
		a.site.setCut(true)
		start := time.Now()
		if _, _, err := a.Get(t.Context()); err == nil || apierrors.IsNotFound(err) {
			t.Errorf("got %v, want an error other than NotFound", err)
		}
		if took := time.Since(start); took != requestTimeout {
			t.Errorf("it took %v, want %v", took, requestTimeout)
		}
		if err := a.Create(t.Context(), a.record(0)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("create: got %v, want the deadline", err)
		}
		a.site.setCut(false)
		time.Sleep(time.Second)
		if !c.isFree("x") {
			t.Error("an attempt that failed holds the lease")
		}
	})
}

func TestUpdateAcquiresLease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		a.lead(0)
		s, err := b.client.Get(t.Context(), "x")
		if err != nil {
			t.Fatal(err)
		}
		if s.Owner.Label != "a" || s.TTL != leaseDuration || s.Token != a.Token() || s.Token == 0 {
			t.Errorf("got %+v with token %v", s, a.Token())
		}
		for what, write := range map[string]func(context.Context, resourcelock.LeaderElectionRecord) error{
			"create": b.Create, "update": b.Update,
		} {
			var held *leases.HeldError
			if err := write(t.Context(), b.record(1)); !apierrors.IsConflict(err) || !errors.As(err, &held) ||
				held.Holder.Label != "a" {
				t.Errorf("%s by another: got %v, want a conflict that says who holds the lease", what, err)
			}
		}
		if err := b.Update(t.Context(), a.record(1)); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("under another's identity: got %v, want %v", err, leases.ErrInvalid)
		}
		if err := b.Update(t.Context(), resourcelock.LeaderElectionRecord{}); err != nil || c.isFree("x") {
			t.Errorf("release by a non-holder failed or freed the lease: %v", err)
		}
		short := b.record(1)
		short.LeaseDurationSeconds = 0
		if err := b.Update(t.Context(), short); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("for less than a second: got %v, want %v", err, leases.ErrInvalid)
		}
	})
}

func TestSameIdentityDoesNotShareLease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "a")
		a.lead(0)
		if err := b.Update(t.Context(), b.record(0)); !errors.Is(err, leases.ErrHeld) {
			t.Errorf("got %v, want %v", err, leases.ErrHeld)
		}
	})
}

// After a successful Update, leaderelection may lead for RetryPeriod plus RenewDeadline.
func TestUpdateWaitsForSufficientLeaseTime(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.candidate(t, "a")
		a.lead(0)
		for range 20 {
			if err := a.update(a.record(0)); err != nil {
				t.Fatal(err)
			}
			if left := a.remaining(); left < retryPeriod+renewDeadline {
				t.Errorf("after a renewal: the lease lasts %v, want more than %v", left, retryPeriod+renewDeadline)
			}
			time.Sleep(retryPeriod)
		}
		// With a short RenewDeadline, Update does not need to wait.
		for range 20 {
			ctx, cancel := context.WithTimeout(t.Context(), leaseDuration/5)
			start := time.Now()
			err := a.Update(ctx, a.record(0))
			if took := time.Since(start); err != nil || took != 0 {
				t.Errorf("got %v after %v, want nil immediately", err, took)
			}
			cancel()
			time.Sleep(retryPeriod)
		}
	})
}

// The outage starts at every phase of the client's renewals and of leaderelection's updates.
func TestLeaderSurvivesLongestTakeover(t *testing.T) {
	outage := max(timing.Takeover(authority.DefaultLease), renewDeadline-time.Second)
	for phase := time.Millisecond; phase < leaseDuration; phase += 50 * time.Millisecond {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.candidate(t, "a")
			ctx, cancel := context.WithTimeout(klog.NewContext(t.Context(), logr.Discard()), time.Minute)
			defer cancel()
			time.AfterFunc(phase, func() { a.site.setCut(true) })
			time.AfterFunc(phase+outage, func() { a.site.setCut(false) })
			leaderelection.RunOrDie(ctx, leaderelection.LeaderElectionConfig{
				Lock: a.Lock, LeaseDuration: leaseDuration, RenewDeadline: renewDeadline, RetryPeriod: retryPeriod,
				Callbacks: leaderelection.LeaderCallbacks{
					OnStartedLeading: func(context.Context) {}, OnStoppedLeading: func() {},
				},
			})
			if ctx.Err() == nil || a.Token() == 0 {
				t.Errorf("an outage of %v that began after %v stopped the leader", outage, phase)
			}
			<-ctx.Done()
		})
	}
}

// leaderelection's second Update must fail too, and the lease must not be released before the
// leader stops.
func TestRenewalTimeoutPreventsRelease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		a.lead(0)
		ctx, cancel := context.WithTimeout(t.Context(), renewDeadline)
		defer cancel()
		time.AfterFunc(time.Second, func() { a.site.setCut(true) })
		time.Sleep(2 * time.Second)
		for range 2 {
			if err := a.Update(ctx, a.record(0)); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("got %v, want the deadline", err)
			}
			a.mustGet()
		}
		if a.remaining() <= 0 {
			t.Fatal("setup failed: the lease has already ended")
		}
		a.site.setCut(false)
		if err := a.update(resourcelock.LeaderElectionRecord{}); !errors.Is(err, errUnsafeRelease) || c.isFree("x") {
			t.Errorf("got %v, want errUnsafeRelease and the lease still held", err)
		}
		a.RecordEvent(stoppedLeading)
		time.Sleep(a.remaining() - time.Millisecond)
		if err := b.Update(t.Context(), b.record(1)); !errors.Is(err, leases.ErrHeld) {
			t.Errorf("before the deadline: got %v, want %v", err, leases.ErrHeld)
		}
		time.Sleep(time.Second)
		b.lead(1)
	})
}

// lossCases lists the ways in which a leader can lose its lease.
var lossCases = map[string]func(*cluster, *candidate){
	"broken by an operator":             func(c *cluster, _ *candidate) { c.breakLease("x", false) },
	"broken by an operator immediately": func(c *cluster, _ *candidate) { c.breakLease("x", true) },
	"not renewed": func(_ *cluster, k *candidate) {
		k.site.setCut(true)
		time.Sleep(2 * leaseDuration)
		k.site.setCut(false)
	},
	"released directly": func(_ *cluster, k *candidate) {
		lease, _ := client.FromContext(k.Context())
		if err := lease.Release(k.t.Context()); err != nil {
			k.t.Error(err)
		}
	},
}

func TestLostLeaseIsNotReacquiredInSameTerm(t *testing.T) {
	for how, lose := range lossCases {
		t.Run(how, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.candidate(t, "a")
				a.lead(0)
				before := a.Token()
				lose(c, a)
				time.Sleep(2 * leaseDuration)
				synctest.Wait()
				if !c.isFree("x") || a.Context().Err() == nil {
					t.Fatal("setup failed: the lease is still held")
				}
				for range 3 {
					if _, _, err := a.Get(t.Context()); err == nil || apierrors.IsNotFound(err) {
						t.Errorf("Get: got %v, want a lost-lease error", err)
					}
					for _, write := range []func(context.Context, resourcelock.LeaderElectionRecord) error{
						a.Update, a.Create,
					} {
						if err := write(t.Context(), a.record(1)); err == nil || errors.Is(err, leases.ErrHeld) {
							t.Errorf("got %v, want a lost-lease error", err)
						}
					}
				}
				if !c.isFree("x") {
					t.Error("the lease was taken")
				}
				if got := a.Token(); got != before {
					t.Errorf("token: got %v, want %v", got, before)
				}
				a.RecordEvent(stoppedLeading)
				// may fail once
				if err := a.Update(t.Context(), a.record(1)); err != nil && !errors.Is(err, leases.ErrLost) {
					t.Error(err)
				}
				a.RecordEvent(stoppedLeading)
				a.lead(1)
				if got := a.Token(); got <= before {
					t.Errorf("the next term: got token %v, want more than %v", got, before)
				}
			})
		})
	}
}

func TestBrokenLeaderYieldsToOthers(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		a.lead(0)
		c.breakLease("x", false)
		a.RecordEvent(stoppedLeading)
		time.Sleep(time.Second)
		if c.isFree("x") {
			t.Error("the lease was released while the leader may still be working")
		}
		if err := a.Update(t.Context(), a.record(1)); !errors.Is(err, leases.ErrLost) {
			t.Errorf("the first try of the next term: got %v, want %v", err, leases.ErrLost)
		}
		b.lead(1)
		if err := a.Update(t.Context(), a.record(1)); !errors.Is(err, leases.ErrHeld) {
			t.Errorf("the second try: got %v, want %v", err, leases.ErrHeld)
		}
	})
}

func TestEmptyRecordReleasesLease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		a.lead(0)
		if err := a.update(resourcelock.LeaderElectionRecord{}); err != nil {
			t.Fatal(err)
		}
		if err := context.Cause(a.Context()); !errors.Is(err, leases.ErrReleased) {
			t.Errorf("the lease ended by %v, want %v", err, leases.ErrReleased)
		}
		b.lead(1)
		if err := a.update(a.record(0)); !errors.Is(err, leases.ErrReleased) {
			t.Errorf("a renewal after that: got %v, want %v", err, leases.ErrReleased)
		}
		a.RecordEvent(stoppedLeading)
		if err := a.update(a.record(2)); !errors.Is(err, leases.ErrHeld) {
			t.Errorf("the next term: got %v, want %v", err, leases.ErrHeld)
		}
	})
}

// The client must not keep renewing the lease after the term.
func TestStopReleasesAtDeadline(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.candidate(t, "a"), c.candidate(t, "b")
		a.lead(0)
		time.Sleep(leaseDuration)
		a.RecordEvent(stoppedLeading)
		time.Sleep(a.remaining() - time.Millisecond) // later renewals must not postpone the release
		if c.isFree("x") {
			t.Error("the lease is free before its deadline")
		}
		time.Sleep(time.Second)
		if !c.isFree("x") {
			t.Error("the lease is still held after its deadline")
		}
		b.lead(1)
	})
}

func TestCloseAfterStopReleasesImmediately(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.candidate(t, "a")
		a.lead(0)
		a.RecordEvent(stoppedLeading)
		start := time.Now()
		a.close()
		if took := time.Since(start); !c.isFree("x") || took > time.Second {
			t.Errorf("Close took %v, lease free: %v; want a prompt release", took, c.isFree("x"))
		}
	})
}

// The leader needs the time to stop.
func TestCloseBeforeStopReleasesAtDeadline(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.candidate(t, "a")
		a.lead(0)
		closed := make(chan struct{})
		go func() {
			defer close(closed)
			a.close()
		}()
		<-a.Context().Done()
		if err := a.update(a.record(0)); !errors.Is(err, leases.ErrClosed) {
			t.Errorf("got %v, want %v", err, leases.ErrClosed)
		}
		a.RecordEvent(stoppedLeading)
		time.Sleep(a.remaining() - time.Millisecond)
		if c.isFree("x") {
			t.Error("the lease is free before its deadline")
		}
		<-closed
		if !c.isFree("x") {
			t.Error("the lease is still held after its client was closed")
		}
	})
}

func TestEachTermHasNewToken(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.candidate(t, "a")
		if got := a.Token(); got != 0 {
			t.Errorf("at first: got token %v, want none", got)
		}
		if err := context.Cause(a.Context()); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("before the first term: got cause %v, want %v", err, leases.ErrNotHeld)
		}
		a.lead(0)
		first, ctx := a.Token(), a.Context()
		a.RecordEvent(stoppedLeading) // without a release
		a.lead(0)
		if got := a.Token(); got <= first {
			t.Errorf("the next term: got token %v, want more than %v", got, first)
		}
		if ctx.Err() == nil || a.Context().Err() != nil {
			t.Errorf("the terms' contexts: got %v and %v, want only the first to have ended",
				ctx.Err(), a.Context().Err())
		}
		if lease, ok := client.FromContext(a.Context()); !ok || lease.Token() != a.Token() {
			t.Error("the lease is not found in its context")
		}
	})
}

func TestBindCancelsOnLoss(t *testing.T) {
	for how, lose := range lossCases {
		t.Run(how, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.candidate(t, "a")
				ctx, cancel := a.Bind(t.Context())
				defer cancel()
				a.lead(0)
				time.Sleep(time.Minute)
				if ctx.Err() != nil {
					t.Fatalf("context ended while the lease is held: %v", context.Cause(ctx))
				}
				context.AfterFunc(ctx, func() {
					if a.remaining() < 0 {
						t.Errorf("it ended %v after the deadline", -a.remaining())
					}
				})
				lose(c, a)
				synctest.Wait()
				if cause, want := context.Cause(ctx), context.Cause(a.Context()); want == nil ||
					!errors.Is(cause, want) {
					t.Errorf("it has ended with %v, want the lease's %v", cause, want)
				}
				a.RecordEvent(stoppedLeading)
				next, cancel := a.Bind(t.Context())
				defer cancel()
				if next.Err() != nil {
					t.Errorf("the next one has ended: %v", context.Cause(next))
				}
			})
		})
	}
}

func TestBindEndsWithItsContext(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.candidate(t, "a")
		parent, end := context.WithCancelCause(t.Context())
		ctx, cancel := a.Bind(parent)
		defer cancel()
		reason := errors.New("enough")
		end(reason)
		if cause := context.Cause(ctx); cause != reason {
			t.Errorf("got %v, want %v", cause, reason)
		}
		ctx, cancel = a.Bind(t.Context())
		cancel()
		if ctx.Err() == nil {
			t.Error("the context is live after cancel")
		}
	})
}

// recorder is an EventRecorder.
type recorder struct{ events []string }

func (r *recorder) Eventf(object runtime.Object, kind, reason, format string, args ...any) {
	pod, _ := object.(*corev1.Pod)
	r.events = append(r.events, fmt.Sprintf("%s %s %s: "+format, append([]any{pod.Name, kind, reason}, args...)...))
}

func TestRecordEventForwardsToRecorder(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		r := &recorder{}
		a := c.candidate(t, "a", Events(r, &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Name: "p"}}))
		a.lead(0)
		a.RecordEvent(stoppedLeading)
		want := []string{"p Normal LeaderElection: a became leader", "p Normal LeaderElection: a stopped leading"}
		if !slices.Equal(r.events, want) {
			t.Errorf("got %q, want %q", r.events, want)
		}
	})
}
