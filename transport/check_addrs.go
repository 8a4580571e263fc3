package transport

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

const (
	// checkAddrsTimeout is short, because a job waits for it while a site is silent.
	checkAddrsTimeout = time.Second
	// The delay before an address is asked again doubles between these limits.
	minRecheckDelay, maxRecheckDelay = 30 * time.Second, 16 * time.Minute
	// forgetClusterAfter outlasts an election or a restart of the other cluster.
	forgetClusterAfter = 5 * time.Minute
)

// addrCheck implements CheckAddrs.
type addrCheck struct {
	conn    *Conn
	started atomic.Bool
	done    chan struct{} // closed once each address was asked
	err     atomic.Pointer[error]
}

func (a *addrCheck) result() error {
	if err := a.err.Load(); err != nil {
		return *err
	}
	return nil
}

// CheckAddrs returns an error that matches leases.ErrInvalid if the configured addresses lead to several clusters
// that could grant a lease, and DialConfig.Cluster does not choose one. Call it after the first response: it then
// asks only the addresses that are not those of known members. It waits up to 1s for them. It asks silent ones again
// in the background, so the result may change.
//
// All calls share one check. A call that has waited a quarter of ctx's time for it returns nil.
func (c *Conn) CheckAddrs(ctx context.Context) error {
	if len(c.cfg.Addrs) == 1 || !c.cfg.Cluster.IsZero() || c.cfg.Direct {
		return nil
	}

	check := &c.addrCheck
	select {
	case <-check.done: // every acquire comes here
		return check.result()
	default:
	}
	if !check.started.Swap(true) && c.enter() {
		go func() {
			defer c.running.Done()
			check.run()
		}()
	}
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/4) // the caller's next request needs the rest
		defer cancel()
	}

	select {
	case <-check.done:
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
	return check.result()
}

// run returns once it knows that all addresses lead to one cluster, or the Conn is closed.
func (a *addrCheck) run() {
	ids, asked := make([]string, len(a.conn.cfg.Addrs)), sync.OnceFunc(func() { close(a.done) })
	var mixedAt time.Time // when two clusters last responded
	for delay := minRecheckDelay; ; delay = min(2*delay, maxRecheckDelay) {
		err := a.compareClusters(ids)
		known := err == nil && !slices.Contains(ids, "")
		if err != nil {
			clear(ids) // a client that runs for months must notice when the other cluster is gone
			mixedAt = time.Now()
		}
		if err != nil || known || time.Since(mixedAt) > forgetClusterAfter {
			a.err.Store(&err)
		}
		asked()
		if known {
			return
		} else if !mixedAt.IsZero() {
			delay = minRecheckDelay
		}
		select {
		case <-time.After(delay + rand.N(delay)):
		case <-a.conn.ctx.Done():
			return
		}
	}
}

// compareClusters fills in the empty entries of ids, which has one for each configured address, and compares all.
func (a *addrCheck) compareClusters(ids []string) error {
	ctx, cancel := context.WithTimeout(a.conn.ctx, checkAddrsTimeout)
	defer cancel()
	var calls sync.WaitGroup
	for i, addr := range a.conn.cfg.Addrs {
		if ids[i] == "" {
			calls.Go(func() { ids[i] = a.clusterAt(ctx, addr) })
		}
	}

	calls.Wait()

	addrs := map[string][]string{} // by cluster ID
	for i, id := range ids {
		addrs[id] = append(addrs[id], a.conn.cfg.Addrs[i])
	}

	delete(addrs, "")
	if len(addrs) < 2 {
		return nil
	}

	var clusters []string
	for _, id := range slices.Sorted(maps.Keys(addrs)) {
		clusters = append(clusters, fmt.Sprintf("%s at %s", id, strings.Join(addrs[id], ",")))
	}
	return errs.Errorf(leases.ErrInvalid, "the addresses lead to %d clusters (%s), so a job could run in each",
		len(addrs), strings.Join(clusters, " and "))
}

// clusterAt returns the ID of the cluster at addr. It returns "" if that is unknown, or if the member has no leader
// and does not serve, like one that is left from a replaced cluster.
func (a *addrCheck) clusterAt(ctx context.Context, addr string) string {
	c := a.conn
	c.mu.Lock()
	pinned := c.pinned
	known := c.leadsToMember(addr)
	c.mu.Unlock()
	if known {
		return pinned.String()
	}

	l, err := c.newLink(addr) // after an outage, an existing one fails at once until it dials again
	if err != nil {
		return ""
	}
	defer l.close()
	if r, _ := c.nodeStatus(ctx, l, ""); r.GetCluster().GetServing() || r.GetCluster().GetLeader() != "" {
		return r.GetCluster().GetCluster()
	}
	return ""
}
