package replicated

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
)

func TestContinueWithOneOfTwoStoresAndReturn(t *testing.T) {
	run(t, []int{a, b}, func(l *lab) {
		node, cutOff := l.client(a, b), l.replicas(a, b)
		other := l.open(cutOff)
		l.must(l.put(other, "k", "before"))
		other.Wait()
		linkOf(cutOff[b]).before = func(string, bool) bool { return false }
		l.sites[a].down.Store(true)
		l.must(l.remove(a, b))
		l.expect(node, "k", "before")
		l.must(l.put(node, "k", "after"))
		l.expect(l.client(b), "k", "after")

		l.sites[a].down.Store(false)
		if got, err := l.get(other, "k"); err == nil {
			t.Fatalf("the removed store served %q", got)
		}
		l.expect(node, "k", "after") // which marks the removed store
		node.Wait()
		l.only(a, a, func() {
			if err := l.remove(b, a); !errors.Is(err, ErrRejected) {
				t.Fatalf("continue with the outdated store: %v", err)
			}
		})

		l.must(l.add(a, b))
		l.sites[b].down.Store(true)
		l.must(l.remove(b, a))
		l.expect(node, "k", "after")
	})
}

func TestAddRepairsAStore(t *testing.T) {
	for name, repair := range map[string]func(*lab){
		"wiped": func(l *lab) { l.sites[a].wipe() },
		"damaged": func(l *lab) {
			m := l.sites[a].store.Load()
			m.Delete("k")
			l.must(m.CompareAndSwap(l.Context(), "k", 0, arbiter.Write{Data: []byte("junk")}))
			l.must(l.remove(a, b, c))
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, []int{a, b, c}, func(l *lab) {
				node := l.client(a, b, c)
				l.must(l.put(node, "k", "first"))
				node.Wait()
				repair(l)
				l.must(l.put(node, "k", "value"))
				l.must(l.add(a, b, c))
				l.survivesAnyLoss("k", "value", a, b, c)
				for range 2 {
					l.expect(node, "k", "value")
					node.Wait()
				}
				if got := describe(node.Health()); strings.Contains(got, "reachable=false") {
					t.Errorf("health:\n%s", got)
				}
			})
		})
	}
}

// With faults in two stores, each error names the item or store, and the last resort works.
func TestFaultsInTwoStores(t *testing.T) {
	for _, wiped := range []bool{false, true} {
		run(t, []int{a, b, c}, func(l *lab) {
			damage := func(i int, key string) {
				l.must(l.sites[i].store.Load().CompareAndSwap(l.Context(), key, 0, arbiter.Write{Data: []byte("junk")}))
			}
			rejected := func(err error, want string) {
				t.Helper()
				if !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), want) {
					t.Errorf("got %v, want a rejection with %q", err, want)
				}
			}
			const advice = ": remove that store and add it again first; if that is rejected too, " + startOver
			if damage(b, "y"); wiped {
				l.sites[a].wipe()
				rejected(l.add(a, b, c), "register y: it is damaged in store B"+advice)
				rejected(l.remove(b, a, c), "store A has lost its data")
			} else {
				damage(a, "x")
				rejected(l.remove(a, b, c), "register y: it is damaged in store B"+advice)
				rejected(l.remove(b, a, c), "register x: it is damaged in store A"+advice)
			}
			for i := range l.sites {
				l.sites[i].wipe()
			}
			l.must(l.init(a, b, c))
			l.must(l.put(l.client(a, b, c), "y", "recovered"))
		})
	}
}

func TestRejectedChanges(t *testing.T) {
	plain := func(l *lab, sites ...int) {
		for _, i := range sites {
			l.must(l.put(l.plain(i), "k", "plain"))
		}
	}
	for _, tt := range []struct {
		want string
		set  []int
		run  func(*lab) error
	}{
		{"needs 1 to 3 stores", nil, func(l *lab) error { return l.init(a, b, c, d) }},
		{"are the same store", nil, func(l *lab) error { return l.init(a, b, a) }},
		{"both store A and store B have registers", nil, func(l *lab) error { plain(l, a, b); return l.init(a, b) }},
		{"run coordd arbiter init", nil, func(l *lab) error { return l.add(b, a) }},
		{"stop all members first", nil, func(l *lab) error {
			plain(l, a)
			time.AfterFunc(time.Second, func() { plain(l, a) })
			return l.convert(a, b)
		}},
		{"pass --convert", nil, func(l *lab) error { plain(l, a); return l.init(a, b) }},
		{"damaged in store B", []int{a, b}, func(l *lab) error {
			l.must(l.sites[b].store.Load().CompareAndSwap(l.Context(), "k", 0, arbiter.Write{Data: []byte("junk")}))
			return l.remove(a, b)
		}},
		{"no store holds a cluster", nil, func(l *lab) error { return l.convert(a, b) }},
		{"stop all members, and run coordd arbiter init", []int{a, b, c}, func(l *lab) error {
			l.sites[a].wipe()
			l.sites[b].wipe()
			return l.add(a, b, c)
		}},
		{"damaged in store B: remove that store", []int{a, b, c}, func(l *lab) error {
			l.must(l.sites[b].store.Load().CompareAndSwap(l.Context(), "k", 0, arbiter.Write{Data: []byte("junk")}))
			return l.remove(c, a, b)
		}},
		{"already exists without store C", []int{a, b}, func(l *lab) error { return l.init(a, b, c) }},
		{"store C has lost its data", []int{a, b, c}, func(l *lab) error { l.sites[c].wipe(); return l.init(a, b, c) }},
		{"also has store C", []int{a, b, c}, func(l *lab) error { return l.init(a, b) }},
		{"also has store B", []int{a, b}, func(l *lab) error { return l.add(c, a) }},
		{"already has 3 stores", []int{a, b, c}, func(l *lab) error { return l.add(d, a, b, c) }},
		{"must be empty", []int{a, b}, func(l *lab) error { plain(l, c); return l.add(c, a, b) }},
		{"belongs to another arbiter", []int{a, b}, func(l *lab) error { l.must(l.init(c)); return l.add(c, a, b) }},
		{
			"belongs to another arbiter than", []int{a, b}, func(l *lab) error {
				l.must(l.init(d))
				return l.add(c, a, b, d)
			},
		},
		{"also has store B", []int{a, b, c}, func(l *lab) error { return l.remove(c, a) }},
		{"also has store C", []int{a, b, c}, func(l *lab) error { return l.remove(d, a, b) }},
		{
			"the other store was removed first", []int{a, b}, func(l *lab) error {
				l.must(l.remove(a, b))
				return l.remove(b, a)
			},
		},
		{"already continued without the other store", []int{a, b}, func(l *lab) error {
			l.only(b, b, func() { l.must(l.remove(a, b)) })
			return l.remove(b, a)
		}},
		{"continued as a separate arbiter", []int{a, b}, func(l *lab) error {
			l.only(b, b, func() { l.must(l.remove(a, b)) })
			l.only(a, a, func() { l.must(l.remove(b, a)) })
			return l.add(a, b)
		}},
	} {
		run(t, tt.set, func(l *lab) {
			if err := tt.run(l); !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("got %v, want a rejection with %q", err, tt.want)
			}
		})
	}
}

func TestDeclinedChangeChangesNothing(t *testing.T) {
	run(t, []int{a, b}, func(l *lab) {
		declined := errors.New("declined")
		replicas := l.replicas(a, b, c, d)
		for _, r := range replicas {
			linkOf(r).before = func(key string, write bool) bool {
				if write && (key != markerKey || r.Name > "store B") { // an unchanged marker tests the write access
					t.Errorf("%s was written to %s", key, r.Name)
				}
				return true
			}
		}
		o, ctx := Options{Confirm: func(Plan) error { return declined }}, l.Context()
		for _, err := range []error{
			Init(ctx, replicas[c:], o), Add(ctx, replicas[:c], replicas[c], o),
			Remove(ctx, replicas[:b], replicas[b], o),
		} {
			if err != declined {
				t.Errorf("got %v", err)
			}
		}
		if m, err := l.client(a).replicas[0].readMarker(ctx); err != nil || m.Generation != 1 {
			t.Errorf("got %+v, %v", m, err)
		}
	})
}

// Each command crashes before its nth write, for every n, and is then repeated.
func TestInterruptedChangeCanBeRepeated(t *testing.T) {
	all := func(ctx context.Context, r []Replica) error { return Init(ctx, r, Options{}) }
	convert := func(ctx context.Context, r []Replica) error { return Init(ctx, r, Options{Convert: true}) }
	add := func(ctx context.Context, r []Replica) error { return Add(ctx, r[:c], r[c], Options{}) }
	for name, tt := range map[string]struct {
		before, after []int
		prepare       func(*lab)
		run           func(context.Context, []Replica) error
	}{
		"init":    {nil, []int{a, b, c}, nil, all},
		"convert": {nil, []int{a, b, c}, func(l *lab) { l.must(l.put(l.plain(b), "k", "value")) }, convert},
		"add":     {[]int{a, b}, []int{a, b, c}, nil, add},
		"replace": {[]int{a, b, c}, []int{a, b, c}, func(l *lab) { l.sites[c].wipe() }, add},
		"remove": {[]int{a, b}, []int{b}, nil, func(ctx context.Context, r []Replica) error {
			return Remove(ctx, r[b:c], r[a], Options{})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			for n, done := int64(0), false; !done; n++ {
				run(t, tt.before, func(l *lab) {
					if tt.before != nil {
						s := l.client(tt.before...)
						l.must(l.put(s, "k", "value"))
						s.Wait()
					}
					if tt.prepare != nil {
						tt.prepare(l)
					}
					ctx, crash := context.WithCancel(l.Context())
					defer crash()
					var writes atomic.Int64
					replicas := l.replicas(a, b, c)
					for i, r := range replicas {
						linkOf(r).before = func(_ string, write bool) bool {
							if write && writes.Add(1) > n {
								crash()
							}
							return ctx.Err() == nil
						}
						replicas[i].Store = interruptible{r.Store, ctx}
					}
					done = tt.run(ctx, replicas) == nil
					if err := tt.run(l.Context(), l.replicas(a, b, c)); err != nil {
						t.Fatalf("after %d writes: %v", n, err)
					}
					want := map[bool]string{false: "value"}[name == "init"]
					if l.expect(l.client(tt.after...), "k", want); len(tt.after) == MaxStores {
						l.survivesAnyLoss("k", want, tt.after...)
					}
				})
			}
		})
	}
}

func TestConcurrentInitsMakeOneArbiter(t *testing.T) {
	for i := range 30 {
		run(t, nil, func(l *lab) {
			var wg sync.WaitGroup
			for _, order := range [][]int{{a, b, c}, {c, b, a}} {
				wg.Go(func() { _ = l.init(order...) })
				time.Sleep(time.Duration(i) * 4 * time.Millisecond)
			}
			wg.Wait()
			l.must(l.init(a, b, c))
			l.survivesAnyLoss("k", "", a, b, c)
		})
	}
}

func TestConversionKeepsRegistersAndStopsPlainNodes(t *testing.T) {
	run(t, nil, func(l *lab) {
		forgotten := l.plain(a)
		for i := range 3 {
			l.must(l.put(forgotten, "k", fmt.Sprint(i)))
		}
		want, _ := l.sites[a].store.Load().Load(l.Context(), "k")
		if string(want.Data) != "2" {
			t.Fatalf("a plain arbiter stored %q", want.Data)
		}
		l.must(l.convert(a, b, c))
		l.sites[a].down.Store(true)
		if got, err := l.client(a, b, c).Load(l.Context(), "k"); err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("got %v, %v, want %v", got, err, want)
		}
		l.sites[a].down.Store(false)
		for _, key := range []string{"k", "new", "after a wipe"} {
			if key == "after a wipe" {
				l.sites[a].wipe()
			}
			if err := l.put(forgotten, key, "plain"); !errors.Is(err, arbiter.ErrUnreachable) {
				t.Errorf("a node with one URL wrote %s: %v", key, err)
			}
		}
	})
}

func TestStoreFailsDuringTheRemovalOfAnother(t *testing.T) {
	for name, early := range map[string]bool{"read-only beforehand": true, "wiped during the rewrite": false} {
		t.Run(name, func(t *testing.T) {
			run(t, []int{a, b, c}, func(l *lab) {
				l.only(b, c, func() {
					for i := range 50 {
						l.must(l.put(l.client(a, b, c), fmt.Sprint(i), "value"))
					}
				})
				replicas := l.replicas(a, b)
				linkOf(replicas[b]).before = func(_ string, write bool) bool { return !early || !write }
				if Remove(l.Context(), replicas, l.replica(c),
					Options{Progress: func(int, int) { l.sites[b].wipe() }}) == nil {
					t.Fatal("the removal succeeded")
				}
				if l.sites[b].down.Store(true); !early {
					l.must(l.remove(b, a, c))
				}
				for i := range 50 {
					l.expect(l.client(a, b, c), fmt.Sprint(i), "value")
				}
			})
		})
	}
}

func TestUnfinishedAddShowsInHealth(t *testing.T) {
	run(t, []int{a}, func(l *lab) {
		node := l.client(a, b)
		health := func() arbiter.Health {
			for range 2 {
				time.Sleep(refreshInterval)
				l.must(l.put(node, "k", "value"))
				node.Wait()
			}
			return node.Health()
		}
		health()
		ctx, interrupt := context.WithCancel(l.Context())
		defer interrupt()
		replicas := l.replicas(a)
		linkOf(replicas[0]).before = func(key string, write bool) bool {
			if m, _ := l.sites[b].store.Load().Load(ctx, markerKey); key == "k" && write && m.Version > 0 {
				interrupt()
			}
			return ctx.Err() == nil
		}
		if Add(ctx, replicas, l.replica(b), Options{}) == nil {
			t.Fatal("the command was not interrupted")
		}
		if h := health(); !h.Reachable || h.Stores[b].Err != errUnfinished {
			t.Errorf("health:\n%s", describe(h))
		}
		l.must(l.add(b, a))
		if h := health(); !h.Stores[b].Reachable {
			t.Errorf("health:\n%s", describe(h))
		}
	})
}

// coordd arbiter create-table initializes a table as a plain arbiter, whatever it is used for later.
func TestClusterNamesOutlastChangesOfInitializedTables(t *testing.T) {
	for _, convert := range []bool{false, true} {
		run(t, nil, func(l *lab) {
			for _, i := range []int{a, b, c} {
				_, err := arbiter.Initialize(l.Context(), l.plain(i))
				l.must(err)
			}
			if convert {
				l.must(l.put(l.plain(a), "k", "value"))
				l.must(arbiter.MarkUsed(l.Context(), l.plain(a), "old"))
				l.must(l.convert(a, b))
			} else {
				l.must(l.init(a, b))
				l.must(arbiter.MarkUsed(l.Context(), l.client(a, b), "old"))
			}
			l.must(l.remove(a, b))
			l.must(l.add(c, b))
			l.must(l.remove(b, c))
			_, err := arbiter.AllowCluster(l.Context(), l.client(c), "new")
			l.must(err)
			l.must(arbiter.CheckBootstrap(l.Context(), l.client(c), "new"))
			if err := arbiter.CheckBootstrap(l.Context(), l.client(c), "old"); !errors.Is(err, arbiter.ErrNameUsed) {
				t.Errorf("convert %v: got %v, want %v", convert, err, arbiter.ErrNameUsed)
			}
		})
	}
}

// Someone deletes every item but the marker, so that the set still has a majority.
func TestEmptiedSetStartsNoCluster(t *testing.T) {
	for _, set := range [][]int{{a}, {a, b}, {a, b, c}} {
		run(t, nil, func(l *lab) {
			l.must(l.init(set...))
			l.must(arbiter.CheckBootstrap(l.Context(), l.client(set...), "old"))
			client := l.client(set...)
			l.must(arbiter.MarkUsed(l.Context(), client, "old"))
			client.Wait()
			for _, i := range set {
				l.sites[i].store.Load().Delete(arbiter.InitKey)
			}
			l.must(l.init(set...))
			err := arbiter.CheckBootstrap(l.Context(), l.client(set...), "old")
			if !errors.Is(err, arbiter.ErrNotInitialized) {
				t.Errorf("%d stores: got %v, want %v", len(set), err, arbiter.ErrNotInitialized)
			}
		})
	}
}

func TestInitRejectsATableThatOnlyNamesItsCluster(t *testing.T) {
	run(t, nil, func(l *lab) {
		l.must(arbiter.MarkUsed(l.Context(), l.plain(a), "old"))
		if err := l.init(a, b); !errors.Is(err, ErrRejected) {
			t.Errorf("got %v, want %v", err, ErrRejected)
		}
	})
}

func TestStoreThatMissedABootstrapStartsNoSecondCluster(t *testing.T) {
	run(t, []int{a, b, c}, func(l *lab) {
		all, client := l.client(a, b, c), l.client(a, b)
		l.must(arbiter.MarkUsed(l.Context(), all, "other"))
		all.Wait()
		l.must(arbiter.MarkUsed(l.Context(), client, "old"))
		client.Wait()
		for _, i := range []int{a, b} {
			l.sites[i].store.Load().Delete(arbiter.InitKey)
		}
		for _, reached := range [][]int{{a, c}, {a, b, c}} {
			if arbiter.CheckBootstrap(l.Context(), l.client(reached...), "old") == nil {
				t.Errorf("stores %v allow a bootstrap", reached)
			}
		}
		if err := l.remove(a, b, c); !errors.Is(err, ErrRejected) {
			t.Errorf("a removal returned %v, want %v", err, ErrRejected)
		}
		l.must(arbiter.MarkUsed(l.Context(), l.client(a, b, c), "old")) // as after a recovery
	})
}

// A member may see a new store's marker before it sees the new set in a majority.
func TestStoreOfALaterSetIsNotCalledRemoved(t *testing.T) {
	old := marker{Generation: 1, Members: []member{{ID: "a"}}, version: 1}
	added := marker{Generation: 2, Members: []member{{ID: "a"}, {ID: "b"}}, Self: "b", version: 1}
	if err := noVoteError(added, old); err != errUnfinished {
		t.Errorf("got %q, want %q", err, errUnfinished)
	}
}
