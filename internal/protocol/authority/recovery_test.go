package authority

import "testing"

func TestOnlyChangesThatARecoveryNeedsRaiseTheRevision(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(*Root)
		want   bool
	}{
		"takeover":     {func(r *Root) { r.Epoch++; r.Mode = Fallback }, false},
		"raised epoch": {func(r *Root) { r.Epoch += RecoveryEpochs / 2 }, true},
		"candidates":   {func(r *Root) { r.Candidates = []string{"a"} }, true},
		"members":      {func(r *Root) { r.Members = []Member{{Name: "d"}} }, true},
	} {
		w := newHarness(t)
		w.raftRoot()
		n, next := w.node("a").asFollower(), w.root()
		n.run()
		tt.change(&next)
		if s := n.write(w.now, forWindow, next); (s.root.Revision == s.From+1) != tt.want {
			t.Errorf("%s: got revision %d in version %d", name, s.root.Revision, s.From+1)
		}
	}
}
