package cloudtest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/arbitertest"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/testing/ports"
)

const (
	arbiterVariable = "COORDD_VERIFY_ARBITER"
	suiteVariable   = "COORDD_VERIFY_SUITE_URL" // passes one store to TestArbiterSuite
	maxStores       = 3
)

// ownKey matches the keys that a verification writes, including one that was killed.
var ownKey = regexp.MustCompile(`^(arbitertest/|` + check.ScratchKey + `$|@([\w-]+-)?` + namePrefix + `\w+/)`)

// store is a scratch store for an arbiter.
type store struct {
	storeurl.Store
	name string
	url  string // with the verification's prefix
}

// openStores opens the configured stores without sending a request.
func openStores(ctx context.Context, prefix string) (stores []store, _ error) {
	urls := strings.Fields(os.Getenv(arbiterVariable))
	if len(urls) > maxStores {
		return nil, fmt.Errorf("%s has %d URLs: want at most %d", arbiterVariable, len(urls), maxStores)
	}
	sites := map[string]bool{"": true}
	for _, url := range urls {
		r, err := cli.OpenReplica(ctx, url, nil)
		switch {
		case err != nil:
			return nil, fmt.Errorf("%s: %w", arbiterVariable, err)
		case r.Prefix != "":
			return nil, fmt.Errorf("cannot use %s: name an empty table or container, without a prefix", r.Name)
		case sites[r.Site]:
			return nil, fmt.Errorf("cannot use %s: give each URL a different site, such as site=aws", r.Name)
		}
		sites[r.Site] = true
		stores = append(stores, store{r.Store.(storeurl.Store), r.Name, url + "&prefix=" + prefix})
	}
	return stores, nil
}

// prepare creates a missing store. It rejects one that is in use, or that it could not clean up.
func (s store) prepare(ctx context.Context, log io.Writer) error {
	if _, err := s.Load(ctx, check.ScratchKey); errors.Is(err, arbiter.ErrNoStore) {
		fmt.Fprintf(log, "Creating %s. It stays, empty: %s shows how to delete it.\n", s.name, guide)
	}
	if err := s.Create(ctx); err != nil {
		return err
	}
	keys, err := s.Keys(ctx)
	if err != nil {
		return err
	}
	if keys = slices.DeleteFunc(keys, ownKey.MatchString); len(keys) > 0 {
		return fmt.Errorf("%s is not empty: name a table or container that nothing else uses", s.name)
	}
	return s.Store.(arbiter.Eraser).Erase(ctx, check.ScratchKey)
}

// wipe deletes the keys that a verification writes, until a listing shows none.
func (s store) wipe(ctx context.Context, _ io.Writer) error {
	for {
		keys, err := s.Keys(ctx)
		keys = slices.DeleteFunc(keys, func(key string) bool { return !ownKey.MatchString(key) })
		if err != nil || len(keys) == 0 {
			return err
		}
		var g errgroup.Group
		g.SetLimit(16)
		for _, key := range keys {
			g.Go(func() error { return s.Store.(arbiter.Eraser).Erase(ctx, key) })
		}
		if err := g.Wait(); err != nil {
			return err
		}
	}
}

// TestArbiterSuite runs in a child process, so that the report can include its output.
func TestArbiterSuite(t *testing.T) {
	url := os.Getenv(suiteVariable)
	if url == "" {
		t.Skip("make verify-cloud runs this test")
	}
	r, err := cli.OpenReplica(t.Context(), url, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := r.Store.Keys(t.Context()); err != nil { // a login may take longer than the suite allows a call
		t.Fatal(err)
	}
	arbitertest.Run(t, func(*testing.T) arbiter.Store { return r.Store })
}

// addStores adds the conformance suite for each store, and returns those steps.
func (p *plan) addStores(stores []store) (suites []*step) {
	for _, s := range stores {
		p.creates = append(p.creates, fmt.Sprintf(
			"In %s: a few hundred keys. If the store is missing, it is created and left empty.", s.name))
		prepared := []*step{p.add(step{title: "prepare " + s.name, run: s.prepare})}
		suites = append(suites, p.add(step{
			title: "arbiter suite: " + s.name, needs: prepared,
			run: runTest(os.Args[0], "TestArbiterSuite", suiteVariable+"="+s.url),
		}))
		p.cleanups = append(p.cleanups, &step{title: "remove the keys from " + s.name, needs: prepared, run: s.wipe})
	}
	for _, kind := range [][2]string{{"dynamodb", "DynamoDB"}, {"azblob", "Blob Storage"}, {"postgres", "PostgreSQL"}} {
		if !slices.ContainsFunc(stores, func(s store) bool { return strings.HasPrefix(s.url, kind[0]) }) {
			p.add(step{title: "arbiter suite: " + kind[1], skip: arbiterVariable + " has no " + kind[0] + " URL"})
		}
	}
	return suites
}

// tooFew returns the reason to skip a step that needs n stores, if there is one.
func tooFew(stores []store, n int) string {
	if len(stores) >= n {
		return ""
	}
	return fmt.Sprintf("%s has %d of the %d stores that it needs", arbiterVariable, len(stores), n)
}

func arbiterFlags(stores []store) (flags []string) {
	for _, s := range stores {
		flags = append(flags, "--arbiter", s.url)
	}
	return flags
}

func (p *plan) addDrills(stores []store, ready []*step) {
	add := func(name string, minStores int) {
		args := append([]string{"drill", "run", name, "--default-timings"}, arbiterFlags(stores)...)
		p.add(step{
			title: "drill " + name, needs: ready, skip: tooFew(stores, minStores),
			run: func(ctx context.Context, log io.Writer) error { return command(ctx, log, coordd, args...).Run() },
		})
	}
	add("cloud-lost", maxStores)
	add("quorum-lost", 1)
	add("planned", 1)
}

func (p *plan) addArbiter(stores []store, ready []*step) {
	c := &cluster{stores: stores, dir: p.dir}
	add := func(name string, minStores int, run action, needs ...*step) *step {
		return p.add(step{title: "arbiter " + name, skip: tooFew(stores, minStores), run: run, needs: needs})
	}
	created := add("init", 1, c.init, ready...)
	add("check", 1, func(ctx context.Context, log io.Writer) error {
		return c.arbiter(ctx, log, stores, "check")
	}, created)
	removed := add("remove", 2, c.changeLastStore("remove"), created)
	add("add", 2, c.changeLastStore("add"), removed)
	add("recover", 1, c.recover, created)
}

// cluster has one member, which runs only during a step. A job after each command shows that the command worked.
type cluster struct {
	stores []store
	dir    string
	id     string // the arbiter's
	addr   string
	token  uint64 // of the last run
}

func (c *cluster) dataDir() string { return filepath.Join(c.dir, "n1") }

func (c *cluster) arbiter(ctx context.Context, log io.Writer, stores []store, args ...string) error {
	args = slices.Concat([]string{"arbiter"}, args, arbiterFlags(stores), []string{"--arbiter-id", c.id})
	return command(ctx, log, coordd, args...).Run()
}

// withMember calls f while the member runs. If f fails, it adds the member's output to log.
func (c *cluster) withMember(ctx context.Context, log io.Writer, f func() error) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var out bytes.Buffer
	member := command(ctx, &out, coordd, append([]string{
		"serve", "--name", "n1", "--data-dir", c.dataDir(), "--listen", c.addr, "--http", "off", "--arbiter-id", c.id,
	}, arbiterFlags(c.stores)...)...)
	if err := member.Start(); err != nil {
		return err
	}
	err := f()
	stop()
	_ = member.Wait() // it reports the cancellation
	if err != nil {
		fmt.Fprint(log, "The member's log:\n", &out)
	}
	return err
}

// runOnce asks for a run of key, and returns its token, or 0 if the key was completed before.
func (c *cluster) runOnce(ctx context.Context, log io.Writer, key string) (token uint64, _ error) {
	cmd := command(ctx, log, coordd, "run", "job", "--addr", c.addr, "--once", key, "--wait", "3m", "--",
		"sh", "-c", "echo $COORDD_FENCING_TOKEN")
	cmd.Stdout = nil
	out, err := cmd.Output()
	if err == nil && len(out) > 0 {
		_, err = fmt.Sscan(string(out), &token)
	}
	return token, err
}

// wantRun checks that a new key runs, with a higher token than the last.
func (c *cluster) wantRun(ctx context.Context, log io.Writer, key string) error {
	token, err := c.runOnce(ctx, log, key)
	if err != nil {
		return err
	} else if token <= c.token {
		return fmt.Errorf("key %q got token %d, want one above %d", key, token, c.token)
	}
	c.token = token
	fmt.Fprintf(log, "A job ran with token %d.\n", token)
	return nil
}

func (c *cluster) init(ctx context.Context, log io.Writer) error {
	cmd := command(ctx, log, coordd, append([]string{"arbiter", "init", "-o", "json"}, arbiterFlags(c.stores)...)...)
	cmd.Stdout = nil
	out, err := cmd.Output()
	var created struct {
		ID string `json:"arbiter_id"`
	}
	if err != nil {
		return err
	} else if err := json.Unmarshal(out, &created); err != nil {
		return err
	}
	port, release, err := ports.Reserve(1)
	if err != nil {
		return err
	}
	defer release()
	c.id, c.addr = created.ID, ports.Loopback(port)
	return c.withMember(ctx, log, func() error { return c.wantRun(ctx, log, "init") })
}

// changeLastStore returns an action that removes or adds a store, and checks that no run record was lost.
func (c *cluster) changeLastStore(verb string) action {
	return func(ctx context.Context, log io.Writer) error {
		return c.withMember(ctx, log, func() error {
			last, completed := len(c.stores)-1, "before-"+verb
			if err := c.wantRun(ctx, log, completed); err != nil {
				return err
			}
			if err := c.arbiter(ctx, log, c.stores[:last], verb, c.stores[last].url, "--yes"); err != nil {
				return err
			}
			if token, err := c.runOnce(ctx, log, completed); err != nil {
				return err
			} else if token != 0 {
				return errors.New("a completed key ran again")
			}
			return c.wantRun(ctx, log, "after-"+verb)
		})
	}
}

// recover wipes all stores, and rebuilds the arbiter from the member's data directory.
func (c *cluster) recover(ctx context.Context, log io.Writer) error {
	for _, s := range c.stores {
		if err := s.wipe(ctx, log); err != nil {
			return err
		}
	}
	err := c.arbiter(ctx, log, c.stores, "recover", "--data-dir", c.dataDir(), "--max-ttl", "30s", "--yes")
	if err != nil {
		return err
	}
	return c.withMember(ctx, log, func() error {
		if err := command(ctx, log, coordd, "job", "resume", "--addr", c.addr, "--timeout", "3m").Run(); err != nil {
			return err
		}
		return c.wantRun(ctx, log, "recover")
	})
}
