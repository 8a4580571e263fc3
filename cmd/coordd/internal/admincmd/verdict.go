package admincmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/authority"
)

// Values of Verdict.Health.
const (
	Healthy     = "HEALTHY"
	Degraded    = "DEGRADED"    // leases are granted, but something needs attention
	Unavailable = "UNAVAILABLE" // no new leases are granted
)

// Verdict summarizes a cluster's health.
type Verdict struct {
	Health   string    `json:"health"`
	Problems []Problem `json:"problems"` // most urgent first; empty if healthy
}

// Problem is one reason why a cluster is not healthy.
type Problem struct {
	Cause    string `json:"cause"`
	NextStep string `json:"next_step"`
}

const (
	checkAgain   = "run coordd status again in a few seconds"
	checkArbiter = "run coordd arbiter check on the member's machine"
)

// memberProblems lists the faults of running members. Each cause takes the members' names.
var memberProblems = []struct {
	applies func(MemberView) bool
	Problem
}{
	{
		func(m MemberView) bool { return !m.Reachable && m.Partitioned },
		Problem{"network partition: the arbiter shows %s running but unreachable", "repair the network; in fallback mode, coordd failover --to raft --force gives up the other side"},
	},
	{
		func(m MemberView) bool { return m.Reachable && m.Excluded },
		Problem{"waiting for %s to join the Raft group", "if this lasts, read the member's log"},
	},
	{
		func(m MemberView) bool { return m.Reachable && (m.CatchingUp || m.Unsynced) },
		Problem{"waiting for %s to catch up", "do not restart or remove another member yet"},
	},
}

// verdict assesses a cluster from one member's view. It is a pure function.
func verdict(v ClusterView) Verdict {
	problems := []Problem{}
	add := func(cause, next string) { problems = append(problems, Problem{cause, next}) }
	if !v.Serving {
		add(v.outage())
	}
	for _, m := range v.Members {
		if len(m.Duplicates) > 0 {
			add(fmt.Sprintf("more than one process runs as %s, at %s", m.Name, strings.Join(m.Duplicates, " and ")),
				"stop the extra process now, then give it its own --name and an empty data directory")
		}
	}
	a := v.Authority
	if a != nil && v.Serving {
		if a.Arbiter.failing() {
			add(v.arbiterProblem())
		} else if names := v.names(func(m MemberView) bool { return m.Reachable && m.NoArbiter }); names != "" {
			add(names+" cannot use the arbiter", checkArbiter)
		}
	}
	if names := v.names(func(m MemberView) bool { return !m.Reachable && !m.Partitioned }); names != "" {
		next := "restart each member or repair the network"
		if v.Serving && (a == nil || a.Mode == authority.Raft && !a.Arbiter.failing()) { // otherwise a removal fails
			next += "; if one is permanently lost, run coordd remove NAME"
		}
		add("cannot reach "+names, next)
	}
	if blocked := v.blockedDomains(); len(blocked) > 0 && v.Serving {
		add("no delegate serves "+strings.Join(blocked, ", "),
			"wait for the delegation to expire; coordd lease get "+blocked[0]+" shows when")
	}
	for _, p := range memberProblems {
		if names := v.names(p.applies); names != "" {
			add(fmt.Sprintf(p.Cause, names), p.NextStep)
		}
	}
	switch {
	case !v.Serving:
		return Verdict{Unavailable, problems}
	case a != nil && a.Pinned:
		add("an operator pinned the cluster in fallback mode", "run coordd failover --to raft when the maintenance is done")
	case a != nil && a.Mode == authority.Fallback:
		add("in fallback mode, so every lease depends on the arbiter", v.failbackStep())
	case len(problems) == 0:
		return Verdict{Healthy, problems}
	}
	return Verdict{Degraded, problems}
}

// blockedDomains omits those beyond a partition, where their delegates may still be serving.
func (v ClusterView) blockedDomains() (names []string) {
	for _, d := range v.Domains {
		if d.Blocked && !slices.ContainsFunc(v.Members, func(m MemberView) bool { return m.Name == d.Delegate && m.Partitioned }) {
			names = append(names, d.Name)
		}
	}
	return names
}

// failbackStep says what an unpinned cluster needs to leave fallback mode.
func (v ClusterView) failbackStep() string {
	alone := !slices.ContainsFunc(v.Members, func(m MemberView) bool { return m.Reachable && m.Name != v.ReportedBy })
	switch {
	case v.Leader != "":
		return "wait for the automatic failback"
	case slices.ContainsFunc(v.Members, func(m MemberView) bool { return !m.Reachable && m.Partitioned }):
		return "repair the network; failback is then automatic"
	case alone && !slices.Equal(v.Authority.Candidates, []string{v.ReportedBy}):
		return "start another member; failback is then automatic"
	}
	return "wait; the reachable members resume Raft on their own (see serve --rebootstrap-after)"
}

// outage explains why no leases are granted.
func (v ClusterView) outage() (cause, next string) {
	state := fmt.Sprintf(" (node %s: %s)", v.ReportedBy, orNone(v.State))
	switch a := v.Authority; {
	case a == nil:
	case a.Arbiter.Reachable && a.Arbiter.failing(), a.Mode != authority.Raft && a.Arbiter.failing():
		return v.arbiterProblem()
	case a.Mode == "":
		return "the root register has not been read yet" + state, checkAgain
	case a.Mode == authority.Importing:
		return a.Owner + " is importing the leases from the arbiter", checkAgain
	case a.inGracePeriod() && v.renewError == "":
		return "grace period after a takeover: " + a.graceText(), "wait for the grace period to end"
	case a.Mode == authority.Fallback:
		return cmp.Or(v.renewError, "not serving in fallback mode yet"), checkArbiter
	case v.isLeader() && a.WindowRemainingMS == 0:
		return "the leader's authority lease expired; arbiter: " + a.Arbiter.String(),
			"restore the leader's connection to the arbiter, or to all of " + strings.Join(a.Candidates, ", ")
	case v.Leader == "" && a.Arbiter.failing():
		cause, _ = v.arbiterProblem()
		return "no leader" + v.quorum() + "; " + cause, "restore the connection to the arbiter; " + checkArbiter
	case v.Leader == "" && slices.ContainsFunc(v.Members, func(m MemberView) bool { return m.Reachable && slices.Contains(a.Candidates, m.Name) }):
		return "no leader" + v.quorum() + state, "wait for an election or a takeover"
	case v.Leader == "":
		return "no leader" + v.quorum() + state,
			"wait for an election or a takeover; if all of " + strings.Join(a.Candidates, ", ") + " are permanently lost, see coordd takeover --help"
	}
	switch {
	case v.Cluster == "":
		return "no cluster yet" + state, "start all members that --join lists"
	case v.Leader == "":
		return "no leader" + v.quorum() + state, "check that a majority of the voters is running"
	case v.isLeader():
		return "the leader is not serving yet" + state, checkAgain
	}
	return v.Leader + " at " + v.LeaderAddress + " is the leader but does not respond", "check that member and this machine's connection to it"
}

func (v ClusterView) arbiterProblem() (cause, next string) {
	h := v.Authority.Arbiter
	next = checkArbiter
	if i := strings.LastIndex(h.Error, "; "); i >= 0 { // the error has its own advice
		h.Error, next = h.Error[:i], h.Error[i+2:]
	}
	return fmt.Sprintf("%s cannot use the arbiter (%s): %s", v.ReportedBy, h.Store, cmp.Or(h.Error, "no response")), next
}

func (v healthView) failing() bool { return !v.Reachable || v.Error != "" }

// names lists the members that match.
func (v ClusterView) names(match func(MemberView) bool) string {
	var names []string
	for _, m := range v.Members {
		if match(m) {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, ", ")
}

func (v Verdict) WriteText(w io.Writer) {
	if len(v.Problems) == 0 {
		fmt.Fprintf(w, "%s: leases are granted and all members are reachable\n", v.Health)
	}
	label := v.Health
	for _, p := range v.Problems {
		fmt.Fprintf(w, "%s: %s\n  next step: %s\n", label, p.Cause, p.NextStep)
		label = "also"
	}
}

// err returns the error that sets the exit code.
func (v Verdict) err() error {
	switch v.Health {
	case Degraded:
		return cli.Exit(cli.ExitDegraded, nil)
	case Unavailable:
		return cli.Exit(cli.ExitUnavailable, fmt.Errorf("cannot grant leases: %s; %s", v.Problems[0].Cause, v.Problems[0].NextStep))
	}
	return nil
}
