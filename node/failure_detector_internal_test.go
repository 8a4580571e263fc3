package node

import (
	"strings"
	"testing"
)

func TestFailingLinkName(t *testing.T) {
	twoSites := map[string]string{"a1": "a", "a2": "a", "b1": "b", "b2": "b"}
	oneSite := map[string]string{"n1": "", "n2": "", "n3": ""}

	for _, tc := range []struct {
		sites                map[string]string
		leader, silent, want string
	}{
		{twoSites, "a1", "b1 b2", "between a and b"},
		{twoSites, "b2", "a1 a2", "between a and b"},
		{twoSites, "a1", "b1", "to b1"},
		{twoSites, "a1", "a2 b1", "to a2, b1"},
		{twoSites, "a1", "a2 b1 b2", "to a1"},
		{oneSite, "n1", "n2", "to n2"},
		{oneSite, "n1", "n2 n3", "to n1"},
	} {
		if got := failingLink(tc.leader, strings.Fields(tc.silent), tc.sites); got.Name != tc.want {
			t.Errorf("%s does not hear from %s: got the link %q, want %q", tc.leader, tc.silent, got.Name, tc.want)
		}
	}
}
