package vclock

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
)

type saved struct {
	token, n int
	site     string
	files    []string
}

func byToken(a, b Version[saved]) int {
	return cmp.Or(cmp.Compare(a.Value.token, b.Value.token), cmp.Compare(a.Value.n, b.Value.n))
}

func bySite(v Version[saved]) string { return v.Value.site }

func unite(a, b saved) saved {
	files := slices.Concat(a.files, b.files)
	slices.Sort(files)
	return saved{files: slices.Compact(files)}
}

func siblings() []Version[saved] {
	return []Version[saved]{
		{Dot{Actor{9}, 1}, saved{5, 1, "west", []string{"a"}}},
		{Dot{Actor{1}, 2}, saved{5, 2, "east", []string{"b"}}},
		{Dot{Actor{5}, 3}, saved{7, 1, "west", []string{"a", "c"}}},
		{Dot{Actor{6}, 3}, saved{7, 1, "north", nil}},
	}
}

// arrivals yields every permutation of all, with and without each possible trailing duplicate.
func arrivals[V any](all []Version[V], yield func([]Version[V])) {
	var permute func(done, left []Version[V])
	permute = func(done, left []Version[V]) {
		if len(left) == 0 {
			yield(done)
			for _, v := range done {
				yield(slices.Concat(done, []Version[V]{v}))
			}
			return
		}
		for i := range left {
			permute(slices.Concat(done, left[i:i+1]), slices.Concat(left[:i], left[i+1:]))
		}
	}
	permute(nil, all)
}

// choices returns the distinct results of p over all arrival orders.
func choices[V any](p Policy[V], all []Version[V]) map[string]bool {
	results := map[string]bool{}
	arrivals(all, func(arrived []Version[V]) {
		before := fmt.Sprint(arrived)
		results[fmt.Sprint(p(arrived))] = true
		if fmt.Sprint(arrived) != before {
			results["policy modified its input"] = true
		}
	})
	return results
}

func TestPoliciesIgnoreOrderAndDuplicates(t *testing.T) {
	all := siblings()
	for _, c := range []struct {
		name string
		p    Policy[saved]
		want []Version[saved]
	}{
		{"greatest", Greatest(byToken), all[3:]},
		{"preferred", Preferred(bySite, []string{"south", "east", "west"}, byToken), all[1:2]},
		{"preferred, several matches", Preferred(bySite, []string{"west", "east"}, byToken), all[2:3]},
		{"preferred, no match", Preferred(bySite, []string{"south"}, byToken), all[3:]},
		{"merged", Merged(unite), []Version[saved]{{Value: saved{files: []string{"a", "b", "c"}}}}},
		{"all", KeepAll[saved], []Version[saved]{all[1], all[2], all[3], all[0]}},
	} {
		got := choices(c.p, all)
		if want := fmt.Sprint(c.want); len(got) != 1 || !got[want] {
			t.Errorf("%s: got %v, want only %v", c.name, got, want)
		}
		if got := c.p(nil); len(got) != 0 {
			t.Errorf("%s: no siblings: got %v", c.name, got)
		}
		if got := c.p(all[:1]); fmt.Sprint(got) != fmt.Sprint(all[:1]) {
			t.Errorf("%s: one sibling: got %v", c.name, got)
		}
		if got := c.p([]Version[saved]{all[0], all[0]}); fmt.Sprint(got) != fmt.Sprint(all[:1]) {
			t.Errorf("%s: duplicated sibling: got %v", c.name, got)
		}
	}
}

func TestPairwiseHasCycles(t *testing.T) {
	all := []Version[testValue]{
		{Dot{Actor{9}, 1}, testValue{writer: 1, n: 1}},
		{Dot{Actor{5}, 1}, testValue{writer: 2, n: 1}},
		{Dot{Actor{1}, 1}, testValue{writer: 1, n: 2}},
	}
	if got := choices(pairwise, all); len(got) < 2 {
		t.Errorf("pairwise: got only %v", got)
	}
	if got := choices(newest, all); len(got) != 1 {
		t.Errorf("whole set: got %v", got)
	}
}

// A union is unaffected by merging overlapping partial results, but a sum counts the overlap twice.
func TestMergedRequiresIdempotence(t *testing.T) {
	values := []Version[int]{{Dot{Actor{1}, 1}, 1}, {Dot{Actor{2}, 1}, 2}, {Dot{Actor{3}, 1}, 4}}
	inParts := func(merge func(a, b int) int) int {
		p := Merged(merge)
		first, second := p(values[:2])[0], p(values[1:])[0]
		first.Dot, second.Dot = Dot{Actor{4}, 1}, Dot{Actor{5}, 1}
		return p([]Version[int]{first, second})[0].Value
	}
	for _, c := range []struct {
		name  string
		merge func(a, b int) int
		same  bool
	}{
		{"union", func(a, b int) int { return a | b }, true},
		{"maximum", func(a, b int) int { return max(a, b) }, true},
		{"sum", func(a, b int) int { return a + b }, false},
	} {
		whole := Merged(c.merge)(values)[0].Value
		if got := inParts(c.merge); (got == whole) != c.same {
			t.Errorf("%s: in parts %d, at once %d", c.name, got, whole)
		}
	}
}
