package coorddtest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/coorddtest"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// These tests of Client.Share need a real member, which the tests of package client must not import.

const (
	shareParts = 12
	// established is enough time for a caller to become established, and for the parts to move.
	established = 32 * time.Second
)

// shareCaller is one replica's call of Share.
type shareCaller struct {
	*client.Client
	calls  atomic.Int32 // of its function
	cancel context.CancelFunc
	result chan error
}

func untilDone(ctx context.Context, _ int) error {
	<-ctx.Done()
	return context.Cause(ctx)
}

// startShare returns a second after the call has begun.
func startShare(t *testing.T, cluster *coorddtest.Cluster, id string, f func(context.Context, int) error) *shareCaller {
	ctx, cancel := context.WithCancel(t.Context())
	c := &shareCaller{Client: cluster.Client(), cancel: cancel, result: make(chan error, 1)}

	counted := func(ctx context.Context, part int) error {
		c.calls.Add(1)
		return f(ctx, part)
	}
	go func() { c.result <- c.Share(ctx, "orders", shareParts, counted, client.WithAttributes([]byte(id))) }()

	time.Sleep(time.Second)

	return c
}

func (c *shareCaller) stop(t *testing.T) {
	t.Helper()

	c.cancel()
	if err := <-c.result; err != nil {
		t.Errorf("Share: %v", err)
	}

	time.Sleep(time.Second)
}

func (c *shareCaller) localParts() (parts []int) {
	for part := range shareParts {
		if holder, _ := c.PartHolder("orders", part); holder.Local {
			parts = append(parts, part)
		}
	}

	return parts
}

func wantParts(t *testing.T, want []int, callers ...*shareCaller) {
	t.Helper()

	var got []int
	for _, c := range callers {
		got = append(got, len(c.localParts()))
	}

	if !slices.Equal(got, want) {
		t.Fatalf("the callers have %v parts, want %v", got, want)
	}
}

func withCluster(t *testing.T, test func(*testing.T, *coorddtest.Cluster)) {
	bubble.Test(t, func(t *testing.T) { test(t, coorddtest.New(t)) })
}

func TestShareMovesPartsOnlyToEstablishedCallers(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		a := startShare(t, cluster, "a", untilDone)
		b := startShare(t, cluster, "b", untilDone)
		wantParts(t, []int{12, 0}, a, b)

		time.Sleep(established)
		wantParts(t, []int{6, 6}, a, b)

		c := startShare(t, cluster, "c", untilDone)
		time.Sleep(established)
		wantParts(t, []int{4, 4, 4}, a, b, c)

		if got := a.calls.Load() + b.calls.Load() + c.calls.Load(); got != 12+6+4 {
			t.Errorf("got %d calls, want only one for each part that had to move", got)
		}

		d := startShare(t, cluster, "d", untilDone)
		e := startShare(t, cluster, "e", untilDone)
		a.stop(t)
		wantParts(t, []int{6, 6, 0, 0}, b, c, d, e)

		b.stop(t)
		c.stop(t)
		wantParts(t, []int{6, 6}, d, e)

		time.Sleep(established)
		if got := d.calls.Load() + e.calls.Load(); got != 12 {
			t.Errorf("got %d calls, want no moves as the callers become established", got)
		}
	})
}

func TestPartHolder(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		a := startShare(t, cluster, "a", untilDone)
		b := startShare(t, cluster, "b", untilDone)
		time.Sleep(established)

		for part := range shareParts {
			fromA, knownToA := a.PartHolder("orders", part)
			fromB, knownToB := b.PartHolder("orders", part)

			want := "b"
			if fromA.Local {
				want = "a"
			}

			agree := string(fromA.Attributes) == want && string(fromB.Attributes) == want
			if !knownToA || !knownToB || fromA.Local == fromB.Local || !agree {
				t.Errorf("part %d: got %+v and %+v", part, fromA, fromB)
			}

			if d, _ := cluster.Node().Domains().Delegate(client.PartDomain("orders", part)); !d.Local {
				t.Errorf("the member does not serve the domain of part %d", part)
			}
		}

		a.stop(t)
		if holder, known := a.PartHolder("orders", 0); known {
			t.Errorf("after Share has returned: got %+v, want no holder", holder)
		}
	})
}

func TestFailingPartAffectsNoOther(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		var calls [shareParts]atomic.Int32

		a := startShare(t, cluster, "a", func(ctx context.Context, part int) error {
			calls[part].Add(1)

			switch part {
			case 0:
				return errors.New("the database is down")
			case 1:
				panic("a bug")
			case 2:
				return nil
			}

			return untilDone(ctx, part)
		})

		time.Sleep(2 * time.Minute)
		wantParts(t, []int{12}, a)

		for part := range shareParts {
			got := calls[part].Load()
			if fails := part < 2; fails && (got < 5 || got > 40) || !fails && got != 1 {
				t.Errorf("the function of part %d was called %d times", part, got)
			}
		}
	})
}

func TestPartStaysUntilItsWorkHasStopped(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		finish := make(chan struct{})
		a := startShare(t, cluster, "a", func(ctx context.Context, part int) error {
			if part == 0 {
				<-finish
			}
			return untilDone(ctx, part)
		})

		b := startShare(t, cluster, "b", untilDone)
		time.Sleep(established)

		a.cancel()
		time.Sleep(time.Minute)
		wantParts(t, []int{11}, b)

		if len(a.result) > 0 {
			t.Fatal("Share has returned before its function")
		}

		close(finish)
		a.stop(t)
		wantParts(t, []int{12}, b)
	})
}

func TestShareRecoversFromLostLeases(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		a := startShare(t, cluster, "a", untilDone)

		cluster.Break("orders/parts/3")
		time.Sleep(6 * time.Second)
		wantParts(t, []int{12}, a)

		for l, err := range a.List(t.Context(), "orders/parts/callers/") {
			if err != nil {
				t.Fatal(err)
			}
			cluster.Break(l.Name)
		}

		time.Sleep(6 * time.Second)
		wantParts(t, []int{12}, a)

		if got := a.calls.Load(); got != 12+1+12 {
			t.Errorf("got %d calls, want one for each grant", got)
		}
	})
}

func TestCloseEndsShare(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		a := startShare(t, cluster, "a", untilDone)
		time.Sleep(established)

		if err := a.Close(t.Context()); err != nil {
			t.Errorf("Close: %v", err)
		}
		if err := <-a.result; !errors.Is(err, leases.ErrClosed) {
			t.Errorf("got %v, want %v", err, leases.ErrClosed)
		}

		for l := range cluster.Client().List(t.Context(), "orders/") {
			t.Errorf("%q is still held", l.Name)
		}
	})
}

func TestShareRejectsBadCalls(t *testing.T) {
	withCluster(t, func(t *testing.T, cluster *coorddtest.Cluster) {
		a := startShare(t, cluster, "a", untilDone)
		other := cluster.Client()
		ctx := t.Context()

		for want, err := range map[string]error{
			"already shares":  a.Share(ctx, "orders", shareParts, untilDone),
			"shares it in 12": other.Share(ctx, "orders", 16, untilDone),
			"1 to 1024":       other.Share(ctx, "mail", 0, untilDone),
			"a function":      other.Share(ctx, "mail", 4, nil),
			"1 to 58 letters": other.Share(ctx, "@mail", 4, untilDone),
			"ttl":             other.Share(ctx, "mail", 4, untilDone, client.WithTTL(-time.Second)),
		} {
			if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(strings.ToLower(fmt.Sprint(err)), want) {
				t.Errorf("got %v, want %v with %q", err, leases.ErrInvalid, want)
			}
		}

		wantParts(t, []int{12}, a)
	})
}
