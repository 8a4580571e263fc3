package node

import (
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
)

func TestPlanVoters(t *testing.T) {
	// A name starts with its site. Suffixes: v votes, l leads, u is unreachable, s is stopping, r was removed,
	// f has a failing link, q has recently lost its quorum.
	for _, tc := range []struct{ name, servers, want string }{
		{"one site", "a1vl a2 a3", "a1 a2 a3"},
		{"voters stay", "a1 a2v a3v a4v a5v a6v a7v a8vl", "a2 a3 a4 a5 a6 a7 a8"},
		{"the leader stays", "a1v a2vl b1", "a2 b1"},
		{"two large sites", "a1vl a2v a3v a4v a5v b1 b2 b3 b4", "a1 a2 a3 b1 b2 b3"},
		{"one large site of three", "a1vl a2 a3 a4 b1 c1", "a1 a2 b1 c1"},
		{"partition", "a1vl a2v a3 b1vu b2vu b3u", "a1 a2 b1 b2"},
		{"replacement", "a1vl b1vu b2", "a1 b2"},
		{"crash loop", "a1vl a2v a3vu a4vu a5", "a1 a2 a5"},
		{"departures", "a1vls a2vr a3", "a3"},
		{"failing link", "a1vl a2v b1vf b2f", "a1 b1"},
		{"half of a site has reconnected", "a1vlq a2v b1v b2vu", "a1 a2 b1 b2"},
		{"all stop", "a1vls b1vs", ""},
	} {
		var servers []serverState
		for word := range strings.FieldsSeq(tc.servers) {
			has := func(suffix string) bool { return strings.Contains(word[2:], suffix) }

			s := serverState{self: has("l"), listed: !has("r"), reachable: !has("u"), unstable: has("f")}
			s.ID = raft.ServerID(word[:2])
			s.peer.Site = word[:1]
			s.peer.Stopping = has("s")
			if !has("v") {
				s.Suffrage = raft.Nonvoter
			}

			servers = append(servers, s)
		}

		var got []string
		for _, id := range planVoters(servers, strings.Contains(tc.servers, "q")) {
			got = append(got, string(id))
		}
		slices.Sort(got)

		if !slices.Equal(got, strings.Fields(tc.want)) {
			t.Errorf("%s: got %v, want %s", tc.name, got, tc.want)
		}
	}
}
