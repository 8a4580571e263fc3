package memory

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	"github.com/coordd/coordd/tokens/guard/items"
)

// variant is a combination of the features of package items.
type variant struct {
	name                           string
	perDocument, optimistic, raise bool
}

var variants = []variant{
	{name: "memory"},
	{name: "memory-per-document", perDocument: true},
	{name: "memory-optimistic", perDocument: true, optimistic: true},
	{name: "memory-raise", perDocument: true, raise: true},
}

func TestConformance(t *testing.T) {
	for _, v := range variants {
		t.Run(v.name, func(t *testing.T) {
			t.Parallel()
			guardtest.Run(t, newSuiteStore(v))
		})
	}
}

func TestMutantsAreDetected(t *testing.T) {
	for _, v := range variants {
		t.Run(v.name, func(t *testing.T) {
			t.Parallel()
			guardtest.RunMutants(t, newSuiteStore(v))
		})
	}
}

func newSuiteStore(v variant) guardtest.Store {
	raw := &raw{store: NewStore(), perDocument: v.perDocument, history: map[string][]tokens.Token{}}
	s := guardtest.Store{
		Name: v.name, SharedFence: !v.perDocument, Raw: raw,
		Mutants: []guardtest.Mutant{
			guardtest.NoCondition, guardtest.ReadThenWrite, guardtest.NoClaim, guardtest.NoWriteID,
		},
		Open: func(_ testing.TB, o guardtest.Options) guard.Documents {
			return open(v, raw, o)
		},
	}
	if s.SharedFence {
		s.Mutants = append(s.Mutants, guardtest.UnlockedFence)
	}
	return s
}

// open calls New and inserts a faulty connection between the guard and the store.
func open(v variant, r *raw, o guardtest.Options) guard.Documents {
	var opts []Option
	if v.perDocument {
		opts = append(opts, PerDocument())
	}
	if o.WriteOnce {
		opts = append(opts, WriteOnce())
	}
	if o.RejectUnfenced {
		opts = append(opts, RejectUnfenced())
	}
	if o.Field != "" {
		opts = append(opts, Field(o.Field))
	}
	g := New(r.store, o.Scope, opts...)
	if o.Injector == nil {
		o.Injector = new(guardtest.Injector)
	}
	c := &connection{view: g.Store.(*view), raw: r, o: o}
	g.Store, g.Optimistic = c, v.optimistic
	if v.raise {
		g.Store = &raising{c}
	}
	if g.Fence != nil {
		g.Fence = fence{c}
	}
	return g
}

// connection imitates a client library. It applies the injector and the mutant.
type connection struct {
	*view
	raw *raw
	o   guardtest.Options
}

// raising adds items.Raiser to a connection.
type raising struct{ *connection }

type fence struct{ *connection }

func (c *connection) mutant(m guardtest.Mutant) bool { return c.o.Mutant == m }

// send makes up to three attempts if retries are enabled.
func (c *connection) send(ctx context.Context, request func(context.Context) error) error {
	for attempt := 1; ; attempt++ {
		err := c.o.Injector.Do(ctx, request)
		switch {
		case errors.Is(err, guardtest.ErrDisconnected) && c.o.Retries && attempt < 3 && ctx.Err() == nil:
			continue
		case err != nil && attempt > 1:
			return fmt.Errorf("%w (%w)", err, items.ErrRetried)
		}
		return err
	}
}

var errRefused = fmt.Errorf("%w: connection refused", guard.ErrNotSent)

func (c *connection) Load(ctx context.Context, key string) (items.Item, error) {
	if c.o.Down {
		return items.Item{}, errRefused
	}
	return c.view.Load(ctx, key)
}

func (c *connection) Swap(ctx context.Context, s items.Swap) (string, error) {
	if c.o.Down {
		return "", errRefused
	}
	if c.mutant(guardtest.NoClaim) && strings.HasPrefix(s.Next.WriteID, "claim-") {
		return rand.Text(), nil
	}
	s.Next.Data = bytes.Clone(s.Next.Data)
	if err := c.readBefore(ctx, s); err != nil {
		return "", err
	}
	versions := make(chan string, 10) // buffered for abandoned attempts
	err := c.send(ctx, func(ctx context.Context) error {
		version, err := c.swap(ctx, s)
		if err == nil {
			versions <- version
		}
		return err
	})
	if err != nil {
		return "", err
	}
	return <-versions, nil
}

// readBefore performs the separate token check of the mutants that have one.
func (c *connection) readBefore(ctx context.Context, s items.Swap) error {
	if !c.mutant(guardtest.ReadThenWrite) && !c.mutant(guardtest.UnlockedFence) {
		return nil
	}
	current, err := c.view.Load(ctx, s.Key)
	if err != nil {
		return err
	}
	at, _ := c.view.Read(ctx)
	if c.fenced && at != s.Next.Token {
		return items.ErrFenceMismatch
	}
	if c.mutant(guardtest.ReadThenWrite) && current.Token > s.Next.Token {
		return &items.ConflictError{Current: &current}
	}
	return nil
}

// swap applies the request with the mutant's condition.
func (c *connection) swap(ctx context.Context, s items.Swap) (version string, err error) {
	c.raw.mu.Lock()
	defer c.raw.mu.Unlock()
	v := *c.view
	current, err := v.Load(ctx, s.Key)
	if err != nil {
		return "", err
	}
	switch c.o.Mutant {
	case guardtest.NoCondition, guardtest.ReadThenWrite:
		v.fenced, s.Prev = false, current
	case guardtest.UnlockedFence:
		v.fenced = false
	case guardtest.NoClaim:
		if v.fenced {
			_, _ = v.Raise(ctx, s.Next.Token)
		}
	case guardtest.NoWriteID:
		if current.Token <= s.Next.Token {
			s.Prev = current
		}
	}
	version, err = v.Swap(ctx, s)
	if err == nil {
		c.raw.history[s.Key] = append(c.raw.history[s.Key], s.Next.Token)
	}
	return version, err
}

// Raise implements items.Raiser.
func (r *raising) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	return r.Swap(ctx, items.Swap{
		Key: key, Prev: prev, Next: items.Item{Meta: next, Exists: true, Deleted: prev.Deleted, Data: prev.Data},
	})
}

// Raise implements items.Fence.
func (f fence) Raise(ctx context.Context, t tokens.Token) (current tokens.Token, err error) {
	if f.o.Down {
		return 0, errRefused
	}
	if f.mutant(guardtest.NoClaim) {
		current, err = f.view.Read(ctx)
		return max(current, t), err
	}
	raised := make(chan tokens.Token, 10)
	err = f.send(ctx, func(ctx context.Context) error {
		current, err := f.view.Raise(ctx, t)
		raised <- current
		return err
	})
	if err != nil {
		return 0, err
	}
	return <-raised, nil
}

// Read implements items.Fence.
func (f fence) Read(ctx context.Context) (tokens.Token, error) {
	if f.o.Down {
		return 0, errRefused
	}
	return f.view.Read(ctx)
}

// raw accesses the store without a guard.
type raw struct {
	store       *Store
	perDocument bool

	mu      sync.Mutex // guards history and is held during each write
	history map[string][]tokens.Token
}

// Seed implements guardtest.Raw.
func (r *raw) Seed(_ testing.TB, key string, data []byte, token any) {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	if n, ok := token.(int64); ok && n > 0 {
		token = tokens.Token(n)
	}
	r.store.documents[key] = document{token: token, version: rand.Text(), data: bytes.Clone(data)}
}

// Inspect implements guardtest.Raw.
func (r *raw) Inspect(_ testing.TB, _, key string) (tokens.Token, []byte) {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	d := r.store.documents[key]
	token, _ := d.token.(tokens.Token)
	if d.deleted {
		return token, nil
	}
	return token, bytes.Clone(d.data)
}

// SetFence implements guardtest.Raw.
func (r *raw) SetFence(_ testing.TB, scope, key string, token tokens.Token) {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	if r.perDocument {
		d := r.store.documents[key]
		d.token, d.version = token, rand.Text()
		if token == 0 {
			d.token = nil
		}
		r.store.documents[key] = d
		return
	}
	if r.store.fences[scope] = token; token == 0 {
		delete(r.store.fences, scope)
	}
}

// History implements guardtest.History.
func (r *raw) History(_ testing.TB, _, key string) []tokens.Token {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.history[key])
}
