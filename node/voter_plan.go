package node

import (
	"cmp"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/node/internal/directory"
)

// serverState is what a leader knows about one server in the Raft configuration.
type serverState struct {
	raft.Server
	peer      directory.Peer
	self      bool
	listed    bool // by the root register
	reachable bool
	unstable  bool // its link keeps failing
}

func (s serverState) votes() bool { return s.Suffrage == raft.Voter }

// stays reports whether the server is a member that is not about to leave.
func (s serverState) stays() bool { return s.listed && !s.peer.Stopping }

// voterRank orders the servers so that few changes are needed. Lower is better.
func (s serverState) voterRank() int {
	switch {
	case s.self:
		return 0
	case s.reachable && s.votes():
		return 1
	case s.reachable:
		return 2
	default:
		return 3
	}
}

// planVoters returns the ephemeral members that should vote: up to MaxVoters, taken from the sites in turn (E6).
//
// If there are several sites, none gets more than half of the voters. The others then have enough logs for a survey
// after its loss. An unreachable voter stays only if its whole site is unreachable. A partition thus changes nothing,
// and the dead processes of a crash loop do not outvote the live ones.
//
// A link that keeps failing would move the votes back and forth, and a failure during a change costs a full grace
// period. So a member with such a link gets no vote. And if the quorum was lost recently, every unreachable voter
// stays, because the members of a site do not all reconnect at the same moment.
func planVoters(servers []serverState, lostQuorum bool) []raft.ServerID {
	siteReachable := map[string]bool{}
	for _, s := range servers {
		if s.reachable {
			siteReachable[s.peer.Site] = true
		}
	}

	eligible := slices.DeleteFunc(slices.Clone(servers), func(s serverState) bool {
		if !s.stays() {
			return true
		}
		if !s.votes() {
			return !s.reachable || s.unstable
		}

		partitioned := lostQuorum || !siteReachable[s.peer.Site]

		return !s.reachable && !partitioned
	})

	slices.SortStableFunc(eligible, func(a, b serverState) int { return cmp.Compare(a.voterRank(), b.voterRank()) })

	turn := map[raft.ServerID]int{} // the server's position within its site, from 1
	siteSize := map[string]int{}
	for _, s := range eligible {
		siteSize[s.peer.Site]++
		turn[s.ID] = siteSize[s.peer.Site]
	}

	slices.SortStableFunc(eligible, func(a, b serverState) int { return cmp.Compare(turn[a.ID], turn[b.ID]) })

	var voters []raft.ServerID
	for _, s := range eligible[:min(len(eligible), MaxVoters)] {
		voters = append(voters, s.ID)
	}

	// The turn of the last voter is the size of the largest site.
	for len(siteSize) > 1 && 2*turn[voters[len(voters)-1]] > len(voters) {
		voters = voters[:len(voters)-1]
	}

	return voters
}
