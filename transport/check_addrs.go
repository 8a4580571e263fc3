package transport

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// checkAddrsTimeout is short, because a job waits for it while a site is silent.
const checkAddrsTimeout = time.Second

// addrCheck is the state of CheckAddrs.
type addrCheck struct {
	started atomic.Bool
	done    chan struct{}
	err     error // valid once done is closed
}

// CheckAddrs returns an error that matches leases.ErrInvalid if the configured addresses lead to several clusters
// that could grant a lease, and DialConfig.Cluster does not choose one. Call it after the first response: it then
// asks only the addresses that are not those of known members. It ignores any that do not respond within 1s.
//
// All calls share one check. A call that has waited a quarter of ctx's time for it returns nil.
func (c *Conn) CheckAddrs(ctx context.Context) error {
	if len(c.cfg.Addrs) == 1 || !c.cfg.Cluster.IsZero() || c.cfg.Direct {
		return nil
	}
	check := &c.addrCheck
	select {
	case <-check.done: // every acquire comes here
		return check.err
	default:
	}
	if !check.started.Swap(true) && c.enter() {
		go func() {
			defer c.running.Done()
			check.err = c.compareClusters()
			close(check.done)
		}()
	}
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/4) // the caller's next request needs the rest
		defer cancel()
	}
	select {
	case <-check.done:
		return check.err
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
	return nil
}

func (c *Conn) compareClusters() error {
	ctx, cancel := context.WithTimeout(c.ctx, checkAddrsTimeout)
	defer cancel()
	ids := make([]string, len(c.cfg.Addrs))
	var calls sync.WaitGroup
	for i, addr := range c.cfg.Addrs {
		calls.Go(func() { ids[i] = c.clusterAt(ctx, addr) })
	}
	calls.Wait()

	addrs := map[string][]string{} // by cluster ID
	for i, id := range ids {
		addrs[id] = append(addrs[id], c.cfg.Addrs[i])
	}
	if delete(addrs, ""); len(addrs) < 2 {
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
func (c *Conn) clusterAt(ctx context.Context, addr string) string {
	c.mu.Lock()
	pinned, known := c.pinned, c.leadsToMember(addr)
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
