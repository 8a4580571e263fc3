package drill

import (
	"testing"

	"github.com/coordd/coordd/tokens"
)

func TestFencedStoreRejectsStaleTokens(t *testing.T) {
	r := newFencedStore(&manualClock{})
	for i, w := range []struct {
		name  string
		token tokens.Token
		want  bool
	}{
		{"a", 5, true}, {"a", 5, true}, {"a", 4, false}, {"b", 1, true}, {"a", 9, true}, {"a", 5, false},
	} {
		if got := r.write("w1", w.name, w.token); got != w.want {
			t.Errorf("write %d to %s with token %v: got %v, want %v", i, w.name, w.token, got, w.want)
		}
	}
	if r.fences["a"] != 9 || r.fences["b"] != 1 || r.fences["c"] != 0 {
		t.Errorf("got %v, %v and %v", r.fences["a"], r.fences["b"], r.fences["c"])
	}
	all := r.all()
	if len(all) != 6 || all[2].accepted || all[2].fence != 5 || !all[4].accepted || all[5].fence != 9 {
		t.Errorf("got %+v", all)
	}
}
