// Package health derives a verdict from a cluster's status. coordd status and the Status RPC both
// use it, so that they agree.
package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Values of Verdict.Health.
const (
	Healthy     = "HEALTHY"
	Degraded    = "DEGRADED"    // leases are granted, but something needs attention
	Unavailable = "UNAVAILABLE" // no new leases are granted
)

const (
	checkAgain   = "run coordd status again in a few seconds"
	checkArbiter = "run coordd arbiter check on the member's machine"
)

// Values of FailingPart.Kind.
const (
	PartLink  = "link"
	PartDisk  = "disk"
	PartStore = "store"
)

var failingPartSteps = map[string]string{
	PartLink:  "check that network for packet loss and congestion, and the members for pauses",
	PartDisk:  "check whether the disk is throttled or shared, or move the member to a faster one",
	PartStore: checkArbiter + ", and check the store's capacity and network",
}

// memberProblems lists the faults of running members. Each cause takes the members' names.
var memberProblems = []struct {
	applies     func(member) bool
	cause, next string
}{
	{
		func(m member) bool { return !m.Reachable && m.partitioned },
		"network partition: the arbiter shows %s running but unreachable",
		"repair the network or the members' load balancer; " +
			"in fallback mode, coordd authority failover --to raft --force gives up the other side",
	},
	{
		func(m member) bool { return m.Reachable && m.joining },
		"waiting for %s to join the Raft group",
		"if this lasts, read the member's log",
	},
	{
		func(m member) bool { return m.Reachable && (m.CatchingUp || m.Unsynced && !m.syncBlocked) },
		"waiting for %s to catch up",
		"do not restart or remove another member yet",
	},
}

// view is a status in the form that the rules need.
type view struct {
	*coorddv1.ClusterStatus
	granting bool                      // the reporting member grants new leases
	members  []member                  // sorted by name
	stores   []*coorddv1.ArbiterHealth // without the unused ones
}

type member struct {
	*coorddv1.Member
	partitioned bool // alive at the arbiter
	joining     bool // it is outside the Raft group, and no grace period keeps a new one from forming
	syncBlocked bool // it cannot sync until an unreachable member returns or is removed
}

// Assess returns the verdict for one member's view. That member must be the serving one if any
// responds, because a follower's view counts as an outage. Assess is a pure function.
func Assess(c *coorddv1.ClusterStatus) *coorddv1.Verdict {
	v := view{ClusterStatus: cmp.Or(c, &coorddv1.ClusterStatus{})}
	v.granting = v.GetServing() && v.RenewError == "" && !v.inGracePeriod()
	for _, m := range v.GetMembers() {
		partitioned := m.TlsError == "" && slices.Contains(v.Authority.GetPartitioned(), m.Name)
		blocked := slices.ContainsFunc(v.Members, func(o *coorddv1.Member) bool { return v.blocksSync(o, m) })
		v.members = append(v.members, member{m, partitioned, m.Excluded && !v.inGracePeriod(), blocked})
	}

	slices.SortStableFunc(v.members, func(a, b member) int { return strings.Compare(a.Name, b.Name) })
	v.stores = slices.DeleteFunc(slices.Clone(v.Authority.GetArbiter().GetStores()),
		(*coorddv1.ArbiterHealth).GetUnused)
	verdict := v.verdict()
	verdict.Problems = append(verdict.Problems, v.warnings()...)
	if v.granting {
		verdict.Survival = v.survival()
	}
	return verdict
}

type problemList []*coorddv1.Problem

func (l *problemList) add(cause, next string) {
	*l = append(*l, &coorddv1.Problem{Cause: cause, NextStep: next})
}

// removalAdvice continues the next step for members that do not respond.
func (v view) removalAdvice() string {
	a := v.Authority
	if a.GetEphemeral() {
		return "; a dead member is removed automatically"
	}

	if v.granting && (a == nil || v.mode() == authority.Raft && !v.arbiterFailing()) { // otherwise a removal fails
		return "; if one is permanently lost, run coordd member remove NAME"
	}

	return ""
}

func (v view) verdict() *coorddv1.Verdict {
	var problems problemList
	a := v.Authority
	orRemove := v.removalAdvice()
	headline, lost := v.lostSites()
	if !v.granting {
		cause, next := v.outage()
		problems.add(headline+cause, next)
	} else if headline != "" {
		problems.add(headline+subject(v.grantingSites(), "grants", "grant")+" leases",
			"bring back "+strings.Join(lost.members, ", ")+" or repair the network"+orRemove)
	}

	for _, part := range v.FailingParts {
		problems.add(part.Cause, failingPartSteps[part.Kind])
	}

	problems = slices.Concat(problems, v.joinProblems(), v.arbiterProblems(lost), v.absenceProblems(lost, orRemove))
	if blocked := v.blockedDomains(); len(blocked) > 0 && v.granting {
		problems.add("no delegate serves "+strings.Join(blocked, ", "),
			"wait for the delegation to expire; coordd lease get "+blocked[0]+" shows when")
	}
	if s := a.GetShards(); AlmostFull(uint64(s.GetFullestBytes()), uint64(s.GetBytes())) {
		problems.add(fmt.Sprintf("shard %d uses %d of %d bytes", s.Fullest, s.FullestBytes, s.Bytes),
			"release leases or shorten their attributes")
	}

	for _, p := range memberProblems {
		if names := v.names(p.applies); names != "" {
			problems.add(fmt.Sprintf(p.cause, names), p.next)
		}
	}

	if !v.granting {
		return &coorddv1.Verdict{Health: Unavailable, Problems: problems}
	}

	problems = append(problems, v.fallbackProblems()...)
	if len(problems) > 0 {
		return &coorddv1.Verdict{Health: Degraded, Problems: problems}
	}

	return &coorddv1.Verdict{Health: Healthy}
}

// fallbackProblems says why the cluster is in fallback mode, if it is.
func (v view) fallbackProblems() (problems problemList) {
	a := v.Authority
	linkFails := slices.ContainsFunc(v.FailingParts, func(p *coorddv1.FailingPart) bool { return p.Kind == PartLink })
	stableIn := (a.GetStabilityWaitMs() + 999) / 1000

	switch {
	case a.GetPinned():
		problems.add("an operator pinned the cluster in fallback mode",
			"run coordd authority failover --to raft when the maintenance is done")
	case a.GetFailbackWait() != "":
		problems.add("in fallback mode, and failback is postponed: "+a.FailbackWait,
			cmp.Or(a.FailbackNextStep, checkArbiter))
	case stableIn > 0 && (v.Leader != "" || linkFails):
		problems.add("in fallback mode until Raft has proved stable",
			fmt.Sprintf("wait %ds or more for the automatic failback", stableIn))
	case v.Leader != "" && a.GetHolderWaitMs() > 0:
		problems.add("in fallback mode until each lease from before the takeover is renewed or expires",
			fmt.Sprintf("wait up to %ds for the automatic failback", (a.HolderWaitMs+999)/1000))
	case a != nil && v.mode() == authority.Fallback:
		problems.add("in fallback mode, so every lease depends on the arbiter", v.failbackStep())
	}

	return problems
}

// joinProblems lists the processes that run but cannot take their place in the cluster.
func (v view) joinProblems() (problems problemList) {
	for _, m := range v.members {
		if len(m.Duplicates) > 0 {
			addrs := strings.Join(m.Duplicates, " and ")
			problems.add(fmt.Sprintf("more than one process runs as %s, at %s", m.Name, addrs),
				"stop the extra process now, then give it its own --name and an empty data directory")
		}
		if m.TlsError != "" {
			problems.add(fmt.Sprintf("cannot connect to %s: %s", m.Name, m.TlsError),
				"renew the certificate with coordd cert member, "+
					"or stop a revoked member and run coordd member remove NAME")
		}
	}
	if len(v.Unjoined) > 0 {
		var names []string
		for _, m := range v.Unjoined {
			names = append(names, m.Name)
		}
		problems.add(subject(names, "reaches", "reach")+" the arbiter but cannot join the cluster",
			"check the network, DNS and certificates between the members, in both directions")
	}
	return problems
}

// arbiterProblems lists the problems with the arbiter, its stores and its run records.
func (v view) arbiterProblems(lost failure) (problems problemList) {
	a := v.Authority
	if a != nil && v.granting {
		if v.arbiterFailing() {
			problems.add(v.arbiterProblem())
		} else if names := v.names(func(m member) bool { return m.Reachable && m.NoArbiter }); names != "" {
			problems.add(names+" cannot use the arbiter", checkArbiter)
		}
		problems = append(problems, v.storeProblems(lost)...)
	}
	if a.GetRunsPaused() {
		problems.add("a recovery may have lost run records, so all runs and restores are paused",
			"stop any retries of completed keys, then run coordd job resume")
	}
	return problems
}

// absenceProblems lists the silent members outside the lost sites, and the members that cannot sync.
func (v view) absenceProblems(lost failure, orRemove string) (problems problemList) {
	silent := func(m member) bool {
		return !m.Reachable && !m.partitioned && m.TlsError == "" && !slices.Contains(lost.members, m.Name)
	}
	if names := v.names(silent); names != "" {
		problems.add("cannot reach "+names, "restart each member or repair the network"+orRemove)
	}
	if names := v.names(func(m member) bool { return m.syncBlocked }); names != "" {
		awaited := v.names(func(o member) bool {
			return slices.ContainsFunc(v.Members, func(m *coorddv1.Member) bool { return v.blocksSync(o.Member, m) })
		})
		problems.add(fmt.Sprintf("%s cannot sync without %s, so checkpoint restores may fail", names, awaited),
			"bring back "+awaited+orRemove+"; do not restart or remove a running member yet")
	}
	return problems
}

// lostSites finds the sites where no member responds, while another member does. It returns the start of a headline
// that names them, or "", and what is at those sites. A failed TLS handshake is a response.
func (v view) lostSites() (headline string, lost failure) {
	var sites []string
	for _, m := range v.members {
		if m.Site == "" || slices.Contains(lost.members, m.Name) {
			continue
		}
		at, _ := v.lossOf(m.Site)
		if !slices.ContainsFunc(v.members, func(o member) bool {
			return slices.Contains(at.members, o.Name) && (o.Reachable || o.TlsError != "")
		}) {
			sites = append(sites, m.Site)
			lost = failure{append(lost.members, at.members...), append(lost.stores, at.stores...)}
		}
	}
	if len(sites) == 0 || len(lost.members) == len(v.members) {
		return "", failure{}
	}
	return subject(sites, "is", "are") + " unreachable; ", lost
}

// grantingSites returns the site of each member through which leases are granted, or its name if it has no site.
func (v view) grantingSites() (sites []string) {
	for _, m := range v.members {
		if m.Reachable && (!m.NoArbiter || v.mode() != authority.Fallback) {
			sites = append(sites, cmp.Or(m.Site, m.Name))
		}
	}
	return sites
}

// subject lists the distinct names, followed by the verb that agrees with them.
func subject(names []string, singular, plural string) string {
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	if len(names) == 1 {
		return names[0] + " " + singular
	}
	return strings.Join(names, ", ") + " " + plural
}

// blocksSync reports whether m is not synced and needs the unreachable member o for that. A member syncs
// with all members at other sites, or with all peers if there is only one site.
func (v view) blocksSync(o, m *coorddv1.Member) bool {
	remote := func(p *coorddv1.Member) bool { return p.Site != m.Site }
	return m.Reachable && m.Unsynced && !o.Reachable && (remote(o) || !slices.ContainsFunc(v.Members, remote))
}

// AlmostFull has the threshold of the alerts in deploy/prometheus, 80%.
func AlmostFull(used, limit uint64) bool { return limit > 0 && 5*used > 4*limit }

// blockedDomains omits those beyond a partition, where their delegates may still be serving.
func (v view) blockedDomains() (names []string) {
	for _, d := range v.Domains {
		if d.Blocked && !slices.ContainsFunc(v.members, func(m member) bool {
			return m.Name == d.Delegate && m.partitioned
		}) {
			names = append(names, d.Name)
		}
	}
	return names
}

// failbackStep says what an unpinned cluster needs to leave fallback mode.
func (v view) failbackStep() string {
	alone := !slices.ContainsFunc(v.members, func(m member) bool { return m.Reachable && m.Name != v.Node })
	switch {
	case v.Leader != "":
		return "wait for the automatic failback"
	case slices.ContainsFunc(v.members, func(m member) bool { return !m.Reachable && m.partitioned }):
		return "repair the network; failback is then automatic"
	case alone && !v.Authority.Ephemeral && !slices.Equal(v.Authority.TakeoverCandidates, []string{v.Node}):
		return "start another member; failback is then automatic"
	}
	return "wait; the reachable members resume Raft on their own (see serve --rebootstrap-after)"
}

// outage explains why no leases are granted.
func (v view) outage() (cause, next string) {
	state := fmt.Sprintf(" (member %s: %s)", v.Node, cmp.Or(v.State, "none"))
	switch a := v.Authority; {
	case a == nil:
	case a.Arbiter.GetReachable() && v.arbiterFailing(), v.mode() != authority.Raft && v.arbiterFailing():
		return v.arbiterProblem()
	case v.mode() == "":
		return "the arbiter has not been read yet" + state, checkAgain
	case v.mode() == authority.Importing:
		return a.Owner + " is importing the leases from the arbiter", checkAgain
	case v.inGracePeriod() && v.RenewError == "":
		return "grace period after a takeover: " + DescribeGrace(a.GraceRemainingMs), "wait for the grace period to end"
	case v.mode() == authority.Fallback:
		return cmp.Or(v.RenewError, "not serving in fallback mode yet"), checkArbiter
	case v.isLeader() && a.WindowRemainingMs == 0:
		next = "restore the leader's connection to the arbiter"
		if !a.Ephemeral {
			next += ", or to all of " + strings.Join(a.TakeoverCandidates, ", ")
		}
		return "the leader's authority lease expired; arbiter: " + DescribeArbiter(a.Arbiter), next
	case v.Leader == "":
		return v.leaderlessOutage(state)
	}
	return v.raftOutage(state)
}

// leaderlessOutage explains why a cluster in Raft mode has neither a leader nor a takeover.
func (v view) leaderlessOutage(state string) (cause, next string) {
	a := v.Authority
	candidates := strings.Join(a.TakeoverCandidates, ", ")
	mayTakeOver := func(m member) bool { return m.Reachable && slices.Contains(a.TakeoverCandidates, m.Name) }

	switch {
	case v.arbiterFailing():
		cause, next = v.arbiterProblem()
		return "no leader" + v.quorum() + "; " + cause, next
	case slices.ContainsFunc(v.members, mayTakeOver):
		return "no leader" + v.quorum() + state, "wait for an election or a takeover"
	case a.CandidatesDead && a.Ephemeral:
		limit := authority.Params{LeaseMs: int64(a.LeaseMs)}.DefaultPromiseLimit()
		return "all earlier members are gone without a handover",
			fmt.Sprintf("wait up to %v for the automatic takeover, and then for its grace period", limit)
	case a.CandidatesDead:
		return "no takeover candidate is left: " + subject(a.TakeoverCandidates, "is", "are") +
				" unreachable, and silent at the arbiter",
			"start a member under one of those names; " +
				"if all are permanently stopped, run coordd authority takeover --force"
	}

	// A candidate that is cut off or has no DNS record looks like a lost one, and may be serving.
	return "no leader" + v.quorum() + state,
		"check that " + candidates + " can be resolved and reached from " + v.Node +
			", and run coordd status there: the cluster may be serving without this member"
}

// raftOutage explains an outage in which the arbiter has no part.
func (v view) raftOutage(state string) (cause, next string) {
	switch {
	case v.Cluster == "":
		return "no cluster yet" + state, "start all members that --join lists"
	case v.Leader == "":
		return "no leader" + v.quorum() + state, "check that a majority of the voters is running"
	case v.isLeader() && v.Serving:
		return "the leader cannot renew leases: " + v.RenewError, checkAgain
	case v.isLeader():
		return "the leader is not serving yet" + state, checkAgain
	}
	return v.Leader + " at " + v.LeaderAddress +
		" is the leader but does not respond", "check that member and this machine's connection to it"
}

// arbiterProblem explains why the reporting member cannot use the arbiter.
func (v view) arbiterProblem() (cause, next string) {
	h := v.Authority.Arbiter
	reason, next := cmp.Or(h.GetError(), "no response"), cmp.Or(h.GetNextStep(), checkArbiter)
	if len(v.stores) == 2 && v.stores[0].Reachable != v.stores[1].Reachable {
		next += "; to continue with one store, see coordd arbiter remove --help"
	}

	names := v.Node
	effect := ""
	if !h.GetReachable() {
		affected := func(m member) bool { return m.Name == v.Node || m.Reachable && m.NoArbiter }
		names = cmp.Or(v.names(affected), v.Node)
		if v.granting && v.names(func(m member) bool { return m.Reachable && !affected(m) }) == "" {
			effect = ", so run --once is stopped"
			next = next + ", and restart no member until it works"
		}
	}
	return fmt.Sprintf("%s cannot use the arbiter (%s)%s: %s", names, h.GetStore(), effect, reason), next
}

// storeProblems lists the stores that have failed for members, with the first such member's error.
// It omits those that were lost with their site.
func (v view) storeProblems(lost failure) (problems []*coorddv1.Problem) {
	if v.arbiterFailing() {
		return nil
	}

	var seen []string
	for _, s := range lost.stores {
		if !s.Reachable {
			seen = append(seen, s.Store)
		}
	}

	add := func(store, reason, next string) {
		if slices.Contains(seen, store) {
			return
		}
		names := v.names(func(m member) bool { return m.Reachable && slices.Contains(m.FailedStores, store) })
		cause := fmt.Sprintf("%s cannot use a store of the arbiter (%s): %s",
			cmp.Or(names, v.Node), store, cmp.Or(reason, "no response"))
		problems, seen = append(problems, &coorddv1.Problem{Cause: cause, NextStep: next}), append(seen, store)
	}

	for _, s := range v.stores {
		if !s.Reachable {
			add(s.Store, s.Error,
				cmp.Or(s.NextStep, checkArbiter+"; if the store is permanently lost, see coordd arbiter add --help"))
		}
	}

	for _, m := range v.members {
		for i, store := range m.FailedStores {
			if m.Reachable && i < len(m.StoreErrors) {
				add(store, m.StoreErrors[i], checkArbiter)
			}
		}
	}
	return problems
}

func (v view) arbiterFailing() bool {
	h := v.Authority.GetArbiter()
	return !h.GetReachable() || h.GetError() != ""
}

func (v view) mode() authority.Mode { return authority.Mode(v.Authority.GetMode()) }

func (v view) inGracePeriod() bool { return v.mode() == authority.Fallback && !v.Authority.GraceDone }

func (v view) isLeader() bool { return v.Leader != "" && v.Leader == v.Node }

// names lists the members that match.
func (v view) names(match func(member) bool) string {
	var names []string
	for _, m := range v.members {
		if match(m) {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, ", ")
}

// quorum describes a missing quorum. It returns "" if enough voters are reachable.
func (v view) quorum() string {
	down := func(m member) bool { return !m.Reachable }
	voters := countVoters(v.members)
	reachable := countVoters(slices.DeleteFunc(slices.Clone(v.members), down))
	if reachable > voters/2 || voters == 0 {
		return ""
	}
	return fmt.Sprintf(", %d of %d voters reachable, %d needed", reachable, voters, voters/2+1)
}

// DescribeArbiter describes a member's connection to the arbiter.
func DescribeArbiter(h *coorddv1.ArbiterHealth) string {
	s := h.GetStore() + ", reachable"
	if !h.GetReachable() {
		s = h.GetStore() + ", unreachable"
	} else if h.GetRoundTripUs() != 0 {
		s += fmt.Sprintf(", round trip %.1fms", float64(h.GetRoundTripUs())/1000)
	}
	// A reachable arbiter can still hold another cluster's data. Several stores list their own errors.
	if h.GetError() != "" && (h.GetReachable() || len(h.GetStores()) < 2) {
		s += ": " + h.GetError()
	}
	if h.GetErrors() > 0 {
		s += fmt.Sprintf(", %d errors since startup", h.GetErrors())
	}
	return s
}

// DescribeGrace describes a grace period that ends within remainingMS milliseconds.
func DescribeGrace(remainingMS uint32) string {
	remaining := time.Duration(remainingMS) * time.Millisecond
	return fmt.Sprintf("new grants resume within %v; holders can renew and reclaim their leases", remaining)
}
