package checkpoints

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/vclock"
)

// union returns the distinct bytes of a and b, sorted.
func union(a, b []byte) []byte {
	all := slices.Concat(a, b)
	slices.Sort(all)
	return slices.Compact(all)
}

func policies() map[string]Policy {
	return map[string]Policy{
		"highest token": HighestToken(), "preferred sites": PreferSites("b", "a"), "merge": Merge(union),
		"keep all": KeepAll(),
	}
}

func TestPoliciesIgnoreOrderAndDuplicates(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var all []Version
		for i := range rapid.IntRange(0, 6).Draw(t, "versions") {
			v := Value{
				Token: 5, Writer: Writer{rapid.Byte().Draw(t, "writer")%3 + 1}, N: rapid.Uint64Range(1, 3).Draw(t,
					"n"), Site: rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "site"),
			}
			v.Deleted = rapid.IntRange(0, 4).Draw(t, "deleted") == 0
			if !v.Deleted {
				v.Data = []byte{byte('a' + i)}
			}
			all = append(all, Version{Dot: vclock.Dot{Actor: vclock.Actor{byte(i + 1)}, Counter: 1}, Value: v})
		}
		shuffled := rapid.Permutation(append(slices.Clone(all), all[:len(all)/2]...)).Draw(t, "order")
		for name, p := range policies() {
			want, got := p(slices.Clone(all)), p(shuffled)
			if !slices.EqualFunc(got, want, equalVersions) {
				t.Fatalf("%s: got %+v, want %+v", name, got, want)
			}
			if (len(want) == 0) != (len(all) == 0) || name != "keep all" && len(want) > 1 {
				t.Fatalf("%s: chooses %d of %d", name, len(want), len(all))
			}
		}
	})
}

func equalVersions(a, b Version) bool {
	return a.Dot == b.Dot && SamePut(a.Value, b.Value) && a.Value.Deleted == b.Value.Deleted &&
		a.Value.Site == b.Value.Site && bytes.Equal(a.Value.Data, b.Value.Data)
}

func TestChooseAppliesEachPolicy(t *testing.T) {
	state := siblings(
		Value{Token: 5, Writer: Writer{1}, N: 1, Site: "b", Data: []byte("b5")},
		Value{Token: 5, Writer: Writer{1}, N: 2, Site: "c", Data: []byte("c5")}, // supersedes b5
		Value{Token: 7, Writer: Writer{2}, N: 1, Site: "a", Data: []byte("a7")},
		Value{Token: 7, Writer: Writer{3}, N: 1, Site: "b", Data: []byte("b7")},
	)
	for _, tt := range []struct {
		name   string
		policy Policy
		want   string
	}{
		{"highest token", HighestToken(), "7 b7"},
		{"site a", PreferSites("a"), "7 a7"},
		{"site b", PreferSites("b"), "7 b7"},
		{"site c, then b", PreferSites("c", "b"), "5 c5"},
		{"no matching site", PreferSites("x", "y"), "7 b7"},
		{"merge", Merge(union), "7 57abc"},
		{"keep all", KeepAll(), "7 b7, 7 a7, 5 c5"},
	} {
		v := NewView(Key{}, state)
		var got []string
		for _, c := range v.Choose(tt.policy) {
			got = append(got, text(c.Value))
		}
		if s := strings.Join(got, ", "); s != tt.want {
			t.Errorf("%s: got %q, want %q", tt.name, s, tt.want)
		}
		whole := tt.policy(state.Versions)
		if !slices.EqualFunc(whole, v.Choose(tt.policy), equalVersions) {
			t.Errorf("%s: result differs between the view and the full state", tt.name)
		}
	}
	if got := (View{}).Choose(HighestToken()); got != nil {
		t.Errorf("empty view: got %v", got)
	}
}

func TestMergeIgnoresLosingTombstones(t *testing.T) {
	old := Value{Token: 5, Writer: Writer{1}, N: 1, Data: []byte("old")}
	deleted := Value{Token: 7, Writer: Writer{2}, N: 1, Deleted: true}
	v := NewView(Key{}, siblings(old, deleted))
	if got := v.Choose(Merge(union)); len(got) != 1 || text(got[0].Value) != "7 deleted" {
		t.Errorf("got %+v", got)
	}
	v = NewView(Key{}, siblings(old, deleted, Value{Token: 9, Writer: Writer{3}, N: 1, Data: []byte("x")}))
	if got := v.Choose(Merge(union)); len(got) != 1 || text(got[0].Value) != "9 dlox" {
		t.Errorf("got %+v", got)
	}
}

// siblings returns a state in which all the values are concurrent.
func siblings(values ...Value) (s State) {
	for i, v := range values {
		s = s.Write(vclock.Context{}, vclock.Dot{Actor: vclock.Actor{byte(i + 1)}, Counter: 1}, v)
	}
	return s
}

func text(v Value) string {
	if v.Deleted {
		return fmt.Sprintf("%v deleted", v.Token)
	}
	return fmt.Sprintf("%v %s", v.Token, v.Data)
}
