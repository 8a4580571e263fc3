package admincmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/leases"
)

// otherClusters recovers the clusters that share a recreated table with the one that the operator named. Their
// members stop renewing leases once the table exists, so a second command would come too late.
type otherClusters struct {
	table   arbiter.Lister
	own     string
	pause   time.Duration // between lists and tries
	running sync.WaitGroup

	// report reads these after running is done.
	found   []*otherCluster
	listErr error // of the last list
}

type otherCluster struct {
	name string
	err  error
}

// watch starts a recovery for each cluster whose members write their record before wait ends.
func (c *otherClusters) watch(ctx, wait context.Context) {
	seen := map[string]bool{c.own: true}
	for more := true; more; {
		more = cli.Sleep(wait, c.pause)
		list, cancel := context.WithTimeout(ctx, 5*c.pause)
		keys, err := c.table.Keys(list)
		cancel()
		c.listErr = err
		for _, name := range registers.Names(keys) {
			if !seen[name] {
				other := &otherCluster{name: name}
				seen[name], c.found = true, append(c.found, other)
				c.running.Go(func() { other.err = c.recover(ctx, name) })
			}
		}
	}
}

// recover assumes the longest possible TTL, because the operator's flags describe another cluster.
func (c *otherClusters) recover(ctx context.Context, name string) (err error) {
	r := registers.Recovery{Store: c.table, Name: name, Known: authority.Root{CeilingMs: leases.MaxTTL.Milliseconds()}}
	for range 5 {
		if !cli.Sleep(ctx, c.pause) { // for slower members
			return context.Cause(ctx)
		}
		if reg, _ := c.table.Load(ctx, authority.RootKey(name)); reg.Version > 0 {
			return nil // another operator was faster, or a response was lost
		}
		if _, err = r.Plan(ctx, time.Now()); err == nil {
			err = r.Apply(ctx)
		}
		if err == nil {
			break
		}
	}
	return err
}

// report waits for the recoveries, describes them, and returns the errors of those that failed.
func (c *otherClusters) report(w io.Writer) (failed error) {
	c.running.Wait()
	for _, other := range c.found {
		if other.err != nil {
			failed = errors.Join(failed, fmt.Errorf("cannot recover the cluster %q: %w; "+
				"run coordd arbiter recover --name %[1]s at once", other.name, other.err))
			continue
		}
		fmt.Fprintf(w, "Also recovered the cluster %q. Its grants resume in about %v, and its keys after "+
			"coordd arbiter accept-lost-runs --name %[1]s.\n", other.name, leases.MaxTTL)
	}
	if c.listErr != nil && !errors.Is(c.listErr, arbiter.ErrNoStore) {
		fmt.Fprintln(w, "Warning:", listError(c.listErr))
	}
	return failed
}

func listError(err error) error {
	return fmt.Errorf("cannot list the table's clusters: %v; recover any other one with its --name as soon as the "+
		"table exists, or it loses its leases", arbiter.Cause(err))
}
