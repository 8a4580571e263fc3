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
	minRecheckDelay = 30 * time.Second
	maxRecheckDelay = 16 * time.Minute
	// forgetClusterAfter outlasts an election or a restart of the other cluster.
	forgetClusterAfter = 5 * time.Minute
)

// addrCheck detects a list of addresses that leads to several clusters by mistake. Each client uses
// the first cluster that responds, so two clients with that list could both hold the same lease.
//
// The first call of CheckAddrs starts one goroutine, which asks the addresses for their cluster IDs.
// It repeats that until all of them are known to agree.
type addrCheck struct {
	conn    *Conn
	started atomic.Bool
	done    chan struct{}         // closed once each address was asked for the first time
	err     atomic.Pointer[error] // the latest result, or nil if there is none yet
}

func (a *addrCheck) result() error {
	if err := a.err.Load(); err != nil {
		return *err
	}
	return nil
}

// CheckAddrs returns an error that matches leases.ErrInvalid if the configured addresses lead to
// several clusters that could grant a lease, and DialConfig.Cluster does not choose one. Package client
// calls it for each acquire.
//
// Call it after the first response: it then asks only the addresses that are not those of known
// members. It waits up to 1s for them. It asks silent ones again in the background, so the result may
// change. All calls share one check. A call that has waited a quarter of ctx's time for it returns nil.
func (c *Conn) CheckAddrs(ctx context.Context) error {
	// One address or a configured cluster ID leaves no choice of cluster. Direct marks a member's
	// Conn for forwarding, whose addresses come from its own cluster.
	if len(c.cfg.Addrs) == 1 || !c.cfg.Cluster.IsZero() || c.cfg.Direct {
		return nil
	}

	// Every acquire comes here, so the usual case must be fast.
	check := &c.addrCheck
	select {
	case <-check.done:
		return check.result()
	default:
	}

	check.start()

	// The caller's next request needs the rest of its time.
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/4)
		defer cancel()
	}

	select {
	case <-check.done:
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
	return check.result()
}

// start starts the check, unless it has been started or the Conn is closed.
func (a *addrCheck) start() {
	if started := a.started.Swap(true); started {
		return
	}
	if !a.conn.enter() { // adds to running, which Close waits for
		return
	}

	go func() {
		defer a.conn.running.Done()
		a.run()
	}()
}

// run returns once it knows that all addresses lead to one cluster, or the Conn is closed.
func (a *addrCheck) run() {
	ids := make([]string, len(a.conn.cfg.Addrs)) // the cluster at each address; "" while unknown
	markAsked := sync.OnceFunc(func() { close(a.done) })
	var mixedAt time.Time // when two clusters last responded; zero if they never have

	for delay := minRecheckDelay; ; delay = min(2*delay, maxRecheckDelay) {
		a.askAddrs(ids)
		err := a.compareClusters(ids)
		mixed := err != nil
		allAgree := !mixed && !slices.Contains(ids, "")
		if mixed {
			clear(ids) // a client that runs for months must notice when the other cluster is gone
			mixedAt = time.Now()
		}

		// A silent address clears an earlier error only after some time, since its cluster may
		// return. If there has been no error, mixedAt is zero, which counts as long ago.
		if mixed || allAgree || time.Since(mixedAt) > forgetClusterAfter {
			a.err.Store(&err)
		}
		markAsked()

		if allAgree {
			return
		}
		if !mixedAt.IsZero() { // the addresses are known to be wrong, so do not back off
			delay = minRecheckDelay
		}

		select {
		case <-time.After(delay + rand.N(delay)):
		case <-a.conn.ctx.Done():
			return
		}
	}
}

// askAddrs tries to fill in the empty entries of ids, which has one for each configured address.
func (a *addrCheck) askAddrs(ids []string) {
	ctx, cancel := context.WithTimeout(a.conn.ctx, checkAddrsTimeout)
	defer cancel()

	var calls sync.WaitGroup
	for i, addr := range a.conn.cfg.Addrs {
		if ids[i] == "" {
			calls.Go(func() { ids[i] = a.clusterAt(ctx, addr) })
		}
	}
	calls.Wait()
}

// compareClusters returns an error if ids names several clusters.
func (a *addrCheck) compareClusters(ids []string) error {
	addrs := map[string][]string{} // by cluster ID
	for i, id := range ids {
		if id != "" {
			addrs[id] = append(addrs[id], a.conn.cfg.Addrs[i])
		}
	}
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

// clusterAt returns the ID of the cluster at addr, or "" if that is unknown or cannot grant a lease.
func (a *addrCheck) clusterAt(ctx context.Context, addr string) string {
	c := a.conn

	c.mu.Lock()
	pinned := c.pinned
	known := c.leadsToMember(addr)
	c.mu.Unlock()

	if known {
		return pinned.String()
	}

	// Use a new link. After an outage, an existing one fails at once until it dials again.
	l, err := c.newLink(addr)
	if err != nil {
		return ""
	}
	defer l.close()

	// Ignore the error, because the response of another cluster comes with one.
	resp, _ := c.nodeStatus(ctx, l, noLease)
	view := resp.GetCluster()

	// A member that neither serves nor knows a leader cannot lead a client to a lease. It may be left
	// over from a cluster that was replaced.
	if !view.GetServing() && view.GetLeader() == "" {
		return "" // also if there was no response
	}
	return view.GetCluster()
}
