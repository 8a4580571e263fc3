// Package objectstest has the tests of publications, which the guards of object stores have
// in common, as guardtest has those of documents.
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

// Guard is a guard of an object store.
type Guard interface {
	guard.Documents
	Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error
	Published(ctx context.Context, key string) (guard.Publication, error)
}

// Store is a store under test, empty or not: every test uses scopes and keys of its own.
type Store struct {
	// Open returns a guard as guardtest.Store says. All that it writes goes over the wire.
	Open func(t testing.TB, o guardtest.Options) Guard
	// Read reads an object past any guard.
	Read func(t testing.TB, object string) []byte
}

// Run runs all tests.
func Run(t *testing.T, s Store) {
	for name, test := range map[string]func(*trial){
		"publish": publish, "held": held, "crash": crash, "lost answers": lostAnswers, "beside documents": besideDocuments,
	} {
		t.Run(name, func(t *testing.T) {
			test(&trial{TB: t, store: s, key: "key-of-" + rand.Text(), scope: "scope-" + rand.Text()})
		})
	}
}

// trial is a key and a scope that no other test has.
type trial struct {
	testing.TB
	store      Store
	key, scope string
}

// next goes on with another key and scope.
func (c *trial) next() { c.key, c.scope = "key-of-"+rand.Text(), "scope-"+rand.Text() }

// open returns a guard of another process, over a wire that may be nil.
func (c *trial) open(w *guardtest.Injector, repeats bool) Guard {
	c.Helper()
	return c.store.Open(c.TB, guardtest.Options{Scope: c.scope, Injector: w, Retries: repeats})
}

// as is the test's context with a token of the scope.
func (c *trial) as(token tokens.Token) context.Context {
	return guard.With(c.Context(), guard.Fence{Scope: c.scope, Token: token})
}

// publish publishes a night.
func (c *trial) publish(g Guard, token tokens.Token, n int) {
	c.Helper()
	if err := g.Publish(c.as(token), c.key, night(n)); err != nil {
		c.Fatalf("publish night %d: %v", n, err)
	}
}

// night is what a night's run publishes: two files that must be of the same night.
func night(n int) map[string]io.ReadSeeker {
	return map[string]io.ReadSeeker{
		"invoices.csv":   strings.NewReader(fmt.Sprintf("invoices of night %d", n)),
		"a b/totals.txt": strings.NewReader(fmt.Sprintf("totals of night %d", n)),
	}
}

// holds checks that a reader without a token finds the files of night n, and 0: nothing.
func (c *trial) holds(what string, n int) {
	c.Helper()
	p, err := c.open(nil, true).Published(c.Context(), c.key)
	if n == 0 {
		if !errors.Is(err, guard.ErrNotFound) {
			c.Errorf("%s: got %+v, %v, want ErrNotFound", what, p, err)
		}
		return
	}
	if err != nil || len(p.Files) != 2 || p.Files[0].Name != "a b/totals.txt" || p.Files[1].Name != "invoices.csv" {
		c.Fatalf("%s: got %+v, %v, want two files by name", what, p, err)
	}
	for i, name := range []string{"totals", "invoices"} {
		f, want := p.Files[i], fmt.Sprintf("%s of night %d", name, n)
		content := c.store.Read(c.TB, f.Object)
		if sum := fmt.Sprintf("%x", sha256.Sum256(content)); string(content) != want || int64(len(content)) != f.Size || sum != f.SHA256 {
			c.Errorf("%s: %+v: got %q, want %q", what, f, content, want)
		}
	}
}

func publish(c *trial) {
	g := c.open(nil, true)
	c.holds("before any", 0)
	for n := 1; n <= 2; n++ {
		c.publish(g, 7, n)
		c.holds("published", n)
	}
	newer := c.open(nil, true)
	if err := newer.Claim(c.as(8), c.key); err != nil {
		c.Fatal(err)
	}
	if p, err := newer.Published(c.Context(), c.key); p.Token != 8 || p.Scope != c.scope || err != nil {
		c.Errorf("got %+v, %v, want the token of the claim", p, err)
	}
	for who, zombie := range map[string]Guard{"knows it": g, "fresh": c.open(nil, true)} {
		if err := zombie.Publish(c.as(7), c.key, night(3)); !errors.Is(err, guard.ErrStale) || errors.Is(err, guard.ErrUnknown) {
			c.Errorf("a zombie that %s: got %v, want ErrStale", who, err)
		}
	}
	c.holds("after the zombies", 2)
	if err := newer.Publish(c.as(8), c.key, nil); err != nil {
		c.Fatal(err)
	}
	if p, err := g.Published(c.Context(), c.key); len(p.Files) != 0 || err != nil {
		c.Errorf("got %+v, %v, want no files", p, err)
	}
	if err := newer.Delete(c.as(8), c.key); err != nil {
		c.Fatal(err)
	}
	c.holds("deleted", 0)
}

// requests are what a publication of a night sends at least: a claim, two files, their list.
const requests = 4

// held: a zombie that is stopped at any of its requests publishes nothing once the newer one
// has claimed.
func held(c *trial) {
	for at := range 2 * requests {
		c.next()
		c.publish(c.open(nil, true), 7, 1)
		w := new(guardtest.Injector)
		w.Plan(only(at, guardtest.Hold))
		zombie, answer := c.open(w, true), make(chan error, 1)
		go func() { answer <- zombie.Publish(c.as(8), c.key, night(2)) }()
		if !c.arrived(w, at+1, answer) {
			if at < requests {
				c.Errorf("Publish has sent %d requests", at)
			}
			return
		}
		newer, what := c.open(nil, true), fmt.Sprintf("request %d held", at)
		if err := newer.Claim(c.as(9), c.key); err != nil {
			c.Fatal(err)
		}
		c.holds(what, 1)
		w.Release()
		if err := <-answer; !errors.Is(err, guard.ErrStale) {
			c.Errorf("%s: got %v, want ErrStale", what, err)
		}
		c.holds(what+" and let go", 1)
		c.publish(newer, 9, 3)
		c.holds(what+", then a newer night", 3)
	}
}

// only gives one request a fate, all others pass.
func only(at int, f guardtest.Fault) func(int) guardtest.Fault {
	return func(n int) guardtest.Fault {
		if n == at {
			return f
		}
		return guardtest.Pass
	}
}

// arrived waits until n requests have arrived at a wire, or returns false with an answer.
func (c *trial) arrived(w *guardtest.Injector, n int, answer chan error) bool {
	c.Helper()
	come := make(chan error, 1)
	go func() { come <- w.Await(c.Context(), n) }()
	select {
	case err := <-come:
		if err != nil {
			c.Fatal(err)
		}
		return true
	case err := <-answer:
		if err != nil {
			c.Fatal(err)
		}
		return false
	}
}

// crash: a process that ends after any of its requests leaves what was published, and its
// orphans hinder nobody.
func crash(c *trial) {
	for passing := range requests {
		c.next()
		c.publish(c.open(nil, true), 7, 1)
		w, what := new(guardtest.Injector), fmt.Sprintf("crash after %d requests", passing)
		w.Plan(func(n int) guardtest.Fault {
			if n < passing {
				return guardtest.Pass
			}
			return guardtest.DropRequest
		})
		if err := c.open(w, false).Publish(c.as(8), c.key, night(2)); err == nil {
			c.Errorf("%s: got no error", what)
		}
		c.holds(what, 1)
		c.publish(c.open(nil, true), 8, 2)
		c.holds(what+", then again", 2)
	}
}

// lostAnswers loses one on the way of each request; what the client has repeated is found to
// be saved.
func lostAnswers(c *trial) {
	for at := range requests {
		c.next()
		w := new(guardtest.Injector)
		w.Plan(only(at, guardtest.DropResponse))
		c.publish(c.open(w, true), 7, 1)
		c.holds(fmt.Sprintf("answer %d lost", at), 1)
	}
}

// besideDocuments: a key has a document or a publication, of whatever was there last.
func besideDocuments(c *trial) {
	g, ctx := c.open(nil, true), c.as(7)
	if err := g.Put(ctx, c.key, []byte("document")); err != nil {
		c.Fatal(err)
	}
	if _, err := g.Published(ctx, c.key); !errors.Is(err, guard.ErrInvalid) {
		c.Errorf("got %v, want ErrInvalid", err)
	}
	c.publish(g, 7, 1)
	c.holds("after a document", 1)
	if list, err := g.Get(ctx, c.key); err != nil || !bytes.Contains(list, []byte("invoices.csv")) {
		c.Errorf("got %q, %v, want the list", list, err)
	}
	if err := g.Put(ctx, c.key, []byte("again")); err != nil {
		c.Fatal(err)
	}
	if got, err := g.Get(ctx, c.key); string(got) != "again" || err != nil {
		c.Errorf("got %q, %v", got, err)
	}
	once := c.store.Open(c.TB, guardtest.Options{Scope: c.scope, WriteOnce: true})
	c.publish(once, 8, 1)
	if err := once.Publish(c.as(8), c.key, night(2)); !errors.Is(err, guard.ErrAlreadyWritten) {
		c.Errorf("got %v, want ErrAlreadyWritten", err)
	}
	c.holds("written once", 1)
	bad := map[string]io.ReadSeeker{"": strings.NewReader("")}
	if err := once.Publish(c.as(9), c.key, bad); !errors.Is(err, guard.ErrInvalid) {
		c.Errorf("got %v, want ErrInvalid", err)
	}
	if newest, err := once.HighestToken(c.Context(), c.key); newest != 8 || err != nil {
		c.Errorf("got %v, %v: the bad file has been noticed too late", newest, err)
	}
}
