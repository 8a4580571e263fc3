package drill

import (
	"strings"
	"testing"
)

// staging is a stage with members of those names, "name site".
func staging(members ...string) *stage {
	s := &stage{}
	for _, m := range members {
		name, site, _ := strings.Cut(m, " ")
		s.members = append(s.members, &member{name: name, site: site})
	}
	s.sites = halve(s.members)
	return s
}

// Two sites are those of the members' own, if there are two; one that can be lost takes
// the majority along, and leaves two.
func TestSites(t *testing.T) {
	for _, tt := range []struct {
		members []string
		sites   [2]string
		doomed  string
	}{
		{[]string{"n1 a", "n2 a", "n3 b", "n4 b"}, [2]string{"a", "b"}, "a b"},
		{[]string{"n1 a", "n2 a", "n3 a", "n4 b", "n5 b"}, [2]string{"a", "b"}, "a"},
		{[]string{"n1", "n2", "n3", "n4"}, [2]string{"A", "B"}, "A B"},
		{[]string{"n1 a", "n2 b", "n3 c", "n4 c", "n5 c"}, [2]string{"A", "B"}, "A"},
		{[]string{"n1 a", "n2 a", "n3 b"}, [2]string{"a", "b"}, ""},
		{[]string{"n1 a", "n2 a", "n3 a"}, [2]string{"A", "B"}, ""},
	} {
		s := staging(tt.members...)
		if got := strings.Join(s.doomed(), " "); s.sites != tt.sites || got != tt.doomed {
			t.Errorf("%q: got sites %q, of which %q can be lost, want %q and %q", tt.members, s.sites, got, tt.sites, tt.doomed)
		}
	}
}

// Every drill can be run in a cluster of the drill's own; in a staging cluster what cannot
// says why.
func TestUnfit(t *testing.T) {
	for _, tt := range []struct {
		setting Environment
		unfit   string
	}{
		{ownSetting(), ""},
		{Environment{staged: true, forget: true, divisive: true}, "clock-drift"},
		{Environment{staged: true}, "quorum-lost memory-lost clock-drift"},
	} {
		var unfit []string
		for _, name := range names() {
			if tt.setting.SkipReason(name) != "" {
				unfit = append(unfit, name)
			}
		}
		if got := strings.Join(unfit, " "); got != tt.unfit {
			t.Errorf("%+v: got that %q cannot be run, want %q", tt.setting, got, tt.unfit)
		}
	}
}
