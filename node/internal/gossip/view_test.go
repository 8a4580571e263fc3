package gossip

import (
	"fmt"
	"slices"
	"testing"
)

func TestMissingAreBounded(t *testing.T) {
	v := newView(example())
	for n := range 2 * maxMissing {
		name := fmt.Sprint("n", n)
		v.markAlive(name, fmt.Sprintf("127.0.0.1:%d", n), example())
		v.markMissing(name)
		v.markMissing(name)
	}
	if got := len(v.missing); got != maxMissing {
		t.Errorf("%d missing members are remembered, want %d", got, maxMissing)
	}
	if got := len(v.members); got != 0 {
		t.Errorf("%d are alive, want none", got)
	}
	for name, f := range v.missing {
		f.tries = maxTries - 1
		v.missing[name] = f
	}
	if got := v.rejoinTargets(nil); len(got) != maxMissing {
		t.Errorf("got %d targets at the last try, want %d", len(got), maxMissing)
	}
	if got := v.rejoinTargets(nil); len(got) != 0 || len(v.missing) != 0 {
		t.Errorf("got %d targets after %d tries", len(got), maxTries)
	}
}

func TestRejoinTargetsExcludeLiveMembers(t *testing.T) {
	v := newView(example())
	v.markAlive("n2", "127.0.0.1:2", example())
	v.markAlive("n3", "127.0.0.1:3", example())
	v.markMissing("n3")
	got := v.rejoinTargets([]string{"127.0.0.1:2", "127.0.0.1:4", "127.0.0.1:4"})
	if want := []string{"127.0.0.1:4", "127.0.0.1:3"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	v.markAlive("n3", "127.0.0.1:33", example()) // elsewhere
	if got := v.rejoinTargets(nil); len(got) != 0 {
		t.Errorf("got %q, want none: n3 is back", got)
	}
}
