// Package objectstest holds the Publish tests that the object store guards share.
package objectstest

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// Guard is a guard for an object store.
type Guard interface {
	guard.Documents
	Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error
	Published(ctx context.Context, key string) (guard.Publication, error)
}

// Store is a store under test. It need not be empty, because tests use random scopes and keys.
type Store struct {
	// Open is like guardtest.Store.Open. Every write must pass through the injector.
	Open func(t testing.TB, o guardtest.Options) Guard
	// Read reads an object without a guard.
	Read func(t testing.TB, object string) []byte
}

// Run runs all tests.
func Run(t *testing.T, s Store) {
	for name, test := range map[string]func(*fixture){
		"publish": publish, "held": pausedPublisher, "crash": crash, "lost responses": lostResponses,
		"mixed with documents": mixedWithDocuments,
	} {
		t.Run(name, func(t *testing.T) {
			test(&fixture{TB: t, store: s, key: "key-of-" + rand.Text(), scope: "scope-" + rand.Text()})
		})
	}
}

// fixture gives a test its own key and scope.
type fixture struct {
	testing.TB
	store      Store
	key, scope string
}

// next switches to a new key and scope.
func (c *fixture) next() { c.key, c.scope = "key-of-"+rand.Text(), "scope-"+rand.Text() }

// open returns a guard that acts as a separate process. The injector may be nil.
func (c *fixture) open(inj *guardtest.Injector, retries bool) Guard {
	c.Helper()
	return c.store.Open(c.TB, guardtest.Options{Scope: c.scope, Injector: inj, Retries: retries})
}

func (c *fixture) withToken(token tokens.Token) context.Context {
	return guard.With(c.Context(), guard.Fence{Scope: c.scope, Token: token})
}

func (c *fixture) publish(g Guard, token tokens.Token, n int) {
	c.Helper()
	if err := g.Publish(c.withToken(token), c.key, report(n)); err != nil {
		c.Fatalf("publish report %d: %v", n, err)
	}
}

func (c *fixture) must(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

// report returns two files that readers must always see together.
func report(n int) map[string]io.ReadSeeker {
	return map[string]io.ReadSeeker{
		"invoices.csv":   strings.NewReader(fmt.Sprintf("invoices of report %d", n)),
		"a b/totals.txt": strings.NewReader(fmt.Sprintf("totals of report %d", n)),
	}
}

// wantPublished checks that a reader without a token sees report n, or nothing if n is 0.
func (c *fixture) wantPublished(desc string, n int) {
	c.Helper()
	p, err := c.open(nil, true).Published(c.Context(), c.key)
	if n == 0 {
		if !errors.Is(err, guard.ErrNotFound) {
			c.Errorf("%s: got %+v, %v, want ErrNotFound", desc, p, err)
		}
		return
	}
	if err != nil || len(p.Files) != 2 || p.Files[0].Name != "a b/totals.txt" || p.Files[1].Name != "invoices.csv" {
		c.Fatalf("%s: got %+v, %v, want two files sorted by name", desc, p, err)
	}

	for i, name := range []string{"totals", "invoices"} {
		f := p.Files[i]
		want := fmt.Sprintf("%s of report %d", name, n)
		content := c.store.Read(c.TB, f.Object)
		if sum := fmt.Sprintf("%x", sha256.Sum256(content)); string(content) != want ||
			int64(len(content)) != f.Size || sum != f.SHA256 {
			c.Errorf("%s: %+v: got %q, want %q", desc, f, content, want)
		}
	}
}

func publish(c *fixture) {
	g := c.open(nil, true)
	c.wantPublished("before Publish", 0)
	for n := 1; n <= 2; n++ {
		c.publish(g, 7, n)
		c.wantPublished("published", n)
	}

	newer := c.open(nil, true)
	c.must(newer.Claim(c.withToken(8), c.key))
	if p, err := newer.Published(c.Context(), c.key); p.Token != 8 || p.Scope != c.scope || err != nil {
		c.Errorf("got %+v, %v, want the token of the claim", p, err)
	}

	for name, oldHolder := range map[string]Guard{"existing": g, "new": c.open(nil, true)} {
		if err := oldHolder.Publish(c.withToken(7), c.key, report(3)); !errors.Is(err, guard.ErrStale) ||
			errors.Is(err, guard.ErrUnknown) {
			c.Errorf("%s guard with a stale token: got %v, want ErrStale", name, err)
		}
	}

	c.wantPublished("after stale writes", 2)
	c.must(newer.Publish(c.withToken(8), c.key, nil))
	if p, err := g.Published(c.Context(), c.key); len(p.Files) != 0 || err != nil {
		c.Errorf("got %+v, %v, want no files", p, err)
	}

	c.must(newer.Delete(c.withToken(8), c.key))
	c.wantPublished("deleted", 0)
}

// requests is the minimum that Publish sends for a report: a claim, two files and the file list.
const requests = 4

// pausedPublisher pauses a holder at each request in turn. After a newer holder's claim, it must
// publish nothing.
func pausedPublisher(c *fixture) {
	for at := range 2 * requests {
		c.next()
		c.publish(c.open(nil, true), 7, 1)
		inj := new(guardtest.Injector)
		inj.Plan(faultAt(at, guardtest.Hold))
		oldHolder := c.open(inj, true)
		result := make(chan error, 1)
		go func() { result <- oldHolder.Publish(c.withToken(8), c.key, report(2)) }()
		if !c.arrived(inj, at+1, result) {
			if at < requests {
				c.Errorf("Publish sent only %d requests", at)
			}
			return
		}
		newer := c.open(nil, true)
		desc := fmt.Sprintf("request %d held", at)
		c.must(newer.Claim(c.withToken(9), c.key))
		c.wantPublished(desc, 1)
		inj.Release()
		if err := <-result; !errors.Is(err, guard.ErrStale) {
			c.Errorf("%s: got %v, want ErrStale", desc, err)
		}
		c.wantPublished(desc+" and released", 1)
		c.publish(newer, 9, 3)
		c.wantPublished(desc+", then a newer report", 3)
	}
}

// faultAt injects f into one request and lets the others pass.
func faultAt(at int, f guardtest.Fault) func(int) guardtest.Fault {
	return func(n int) guardtest.Fault {
		if n == at {
			return f
		}
		return guardtest.Pass
	}
}

// arrived waits for n requests to reach the injector. It returns false if the call ends first.
func (c *fixture) arrived(inj *guardtest.Injector, n int, result chan error) bool {
	c.Helper()
	awaited := make(chan error, 1)
	go func() { awaited <- inj.Await(c.Context(), n) }()
	select {
	case err := <-awaited:
		c.must(err)
		return true
	case err := <-result:
		c.must(err)
		return false
	}
}

// crash stops a publisher after each request in turn. The previous publication must survive, and
// leftover files must not block the next one.
func crash(c *fixture) {
	for passing := range requests {
		c.next()
		c.publish(c.open(nil, true), 7, 1)
		inj := new(guardtest.Injector)
		desc := fmt.Sprintf("crash after %d requests", passing)
		inj.Plan(func(n int) guardtest.Fault {
			if n < passing {
				return guardtest.Pass
			}
			return guardtest.DropRequest
		})
		if err := c.open(inj, false).Publish(c.withToken(8), c.key, report(2)); err == nil {
			c.Errorf("%s: got no error", desc)
		}
		c.wantPublished(desc, 1)
		c.publish(c.open(nil, true), 8, 2)
		c.wantPublished(desc+", then again", 2)
	}
}

// lostResponses drops each response in turn. The guard must recognize its own retried write.
func lostResponses(c *fixture) {
	for at := range requests {
		c.next()
		inj := new(guardtest.Injector)
		inj.Plan(faultAt(at, guardtest.DropResponse))
		c.publish(c.open(inj, true), 7, 1)
		c.wantPublished(fmt.Sprintf("response %d lost", at), 1)
	}
}

// mixedWithDocuments checks that documents and publications can replace each other at a key.
func mixedWithDocuments(c *fixture) {
	g := c.open(nil, true)
	ctx := c.withToken(7)
	c.must(g.Put(ctx, c.key, []byte("document")))
	if _, err := g.Published(ctx, c.key); !errors.Is(err, guard.ErrInvalid) {
		c.Errorf("got %v, want ErrInvalid", err)
	}

	c.publish(g, 7, 1)
	c.wantPublished("after a document", 1)
	if list, err := g.Get(ctx, c.key); err != nil || !bytes.Contains(list, []byte("invoices.csv")) {
		c.Errorf("got %q, %v, want the list", list, err)
	}

	c.must(g.Put(ctx, c.key, []byte("again")))
	if got, err := g.Get(ctx, c.key); string(got) != "again" || err != nil {
		c.Errorf("got %q, %v", got, err)
	}

	once := c.store.Open(c.TB, guardtest.Options{Scope: c.scope, WriteOnce: true})
	c.publish(once, 8, 1)
	if err := once.Publish(c.withToken(8), c.key, report(2)); !errors.Is(err, guard.ErrAlreadyWritten) {
		c.Errorf("got %v, want ErrAlreadyWritten", err)
	}

	c.wantPublished("written once", 1)
	bad := map[string]io.ReadSeeker{"": strings.NewReader("")}
	if err := once.Publish(c.withToken(9), c.key, bad); !errors.Is(err, guard.ErrInvalid) {
		c.Errorf("got %v, want ErrInvalid", err)
	}
	if highest, err := once.HighestToken(c.Context(), c.key); highest != 8 || err != nil {
		c.Errorf("got %v, %v: Publish claimed the key before validating the files", highest, err)
	}
}
