package rules

import "testing"

func TestZeroSetHasAllRules(t *testing.T) {
	var s Set
	for r := Identity; r < count; r++ {
		if !s.On(r) {
			t.Errorf("rule %d: got off, want on", r)
		}
	}
}

func TestWithoutDisablesOnlyGivenRules(t *testing.T) {
	s := Without(QuorumCheck, Bootstrap)
	for r := Identity; r < count; r++ {
		if got, want := s.On(r), r != QuorumCheck && r != Bootstrap; got != want {
			t.Errorf("rule %d on: got %v, want %v", r, got, want)
		}
	}
	if Without() != (Set{}) {
		t.Error("Without() is not the zero Set")
	}
	if last := Without(count - 1); last.On(count-1) || !last.On(Identity) {
		t.Error("disabling the last rule left it enabled or disabled the first rule")
	}
	if Without(QuorumCheck, QuorumCheck) != Without(QuorumCheck) {
		t.Error("disabling a rule twice differs from disabling it once")
	}
}
