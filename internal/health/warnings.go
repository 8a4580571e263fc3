package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// maxRoundTripMs leaves a margin to the round trips at which leases end (see docs/reference/capacity.md).
const maxRoundTripMs = 250

// warnings lists the problems that leave a cluster healthy. Their remedy may be a rolling restart,
// which waits for health.
func (v view) warnings() []*coorddv1.Problem {
	return slices.Concat(v.loadWarnings(), v.jobWarnings(), v.hostWarnings(), v.configWarnings())
}

// loadWarnings covers quotas, the arbiter's latency and CPU.
func (v view) loadWarnings() (problems problemList) {
	for _, q := range slices.Concat([]*coorddv1.QuotaUse{v.FullestQuota}, v.OtherFullQuotas) {
		if !AlmostFull(q.GetUsed(), q.GetLimit()) {
			continue
		}
		user := "the policy rule for " + cmp.Or(q.Rule, "some names")
		if q.Flag != "" {
			user = "the cluster"
		}
		switch wait := float64(q.Used) / 1000; {
		case q.Resource != quotas.ArbiterWait:
			problems.add(fmt.Sprintf("%s uses %d of its %d %s", user, q.Used, q.Limit, q.Resource),
				"stop the client that causes the load, or raise "+cmp.Or(q.Flag, "the rule's max-percent"))
		case q.Flag != "":
			const cause = "the arbiter is overloaded or failing, so grants may be refused and renewals wait for %.1fs"
			problems.add(fmt.Sprintf(cause, wait), "run coordd arbiter check, and raise "+q.Flag)
		default:
			problems.add(fmt.Sprintf("the arbiter is overloaded, so requests under %s wait for %.1fs", user, wait),
				"stop the client that causes the load, or raise the arbiter's capacity")
		}
	}
	if a := v.Authority.GetArbiter(); a.GetReachable() && a.RoundTripUs/1000 > maxRoundTripMs {
		const cause = "the round trip to the arbiter from %s is %dms, over the limit of %dms, so a failover may end leases"
		problems.add(fmt.Sprintf(cause, v.Node, a.RoundTripUs/1000, maxRoundTripMs),
			"run coordd arbiter check, and reduce the arbiter's load or distance")
	} else if names := v.names(func(m member) bool {
		return m.Reachable && !m.NoArbiter && m.ArbiterRoundTripUs/1000 > maxRoundTripMs
	}); names != "" {
		const cause = "the round trip to the arbiter from %s is over the limit of %dms, so a failover may end leases"
		problems.add(fmt.Sprintf(cause, names, maxRoundTripMs),
			"check the network between each such member and the stores")
	}
	if names := v.names(func(m member) bool { return m.Reachable && m.ShortOfCpu }); names != "" {
		problems.add("other programs take the CPU of "+names+", so a failover may end leases",
			"give each such member a higher CPU request, limit or priority, or move those programs")
	}
	return problems
}

// jobWarnings covers what may make a job repeat its work.
func (v view) jobWarnings() (problems problemList) {
	if a := v.Authority; a.GetAnyArbiterId() && a.ArbiterId != "" {
		problems.add(v.Node+" accepts any arbiter, so jobs may repeat if the stores are wiped and initialized again",
			"unless this is a trial, start the members with --arbiter-id "+a.ArbiterId)
	}
	if names, count := v.missingFromReads(); count > 1 {
		problems.add("jobs cannot restore their checkpoints without "+names,
			"bring those members back, or start such a job with --restore any, which may repeat work")
	}
	return problems
}

// hostWarnings covers each member's disk and clock.
func (v view) hostWarnings() (problems problemList) {
	for _, m := range v.members {
		if m.Reachable && m.DataDirError != "" {
			problems.add(m.Name+" cannot use its data directory: "+m.DataDirError,
				"check its disk and open files, and read CoorddDataDirUnusable in the runbook before it restarts")
		}
		if offset := time.Duration(m.ClockOffsetMs) * time.Millisecond; m.Reachable && offset != 0 {
			const cause = "the clock of %s differs from the cluster's time by %v"
			problems.add(fmt.Sprintf(cause, m.Name, offset.Round(time.Second)),
				"synchronize the clocks; if this one is right, also start or remove the members that are down")
		}
	}
	return problems
}

// expiryWarnings covers the certificates of clients and CAs. Each member reports its own in Member.
func (v view) expiryWarnings() (problems problemList) {
	for _, c := range v.ExpiringCertificates {
		end := time.UnixMilli(c.ExpiresUnixMs).UTC().Format(time.RFC3339)

		switch c.Kind {
		case "client":
			const cause = "the certificate of client %q at %s is valid only until %s"
			problems.add(fmt.Sprintf(cause, c.Name, strings.Join(c.Hosts, ", "), end),
				"renew it (coordd init FILE --renew) and copy it there; an expired one cannot reconnect")
		case "ca":
			problems.add(fmt.Sprintf("the certificate of the CA %q is valid only until %s", c.Name, end),
				"change the CA (coordd init FILE --rotate-ca start)")
		}
	}

	return problems
}

// caWarnings covers members that have missed a step of a change of the CA. Open connections hide that until
// a failover.
func (v view) caWarnings() (problems problemList) {
	if some, others := v.disagree(member.GetTrustedCas); others != "" {
		problems.add(fmt.Sprintf("the CAs trusted by %s differ from those trusted by %s", some, others),
			"give every member its current CA file and certificate before the next step of changing the CA")
	}
	if some, others := v.disagree(member.GetRootCa); others != "" {
		problems.add(fmt.Sprintf("the certificates of %s and of %s are from different root CAs", some, others),
			"give every member a certificate from the new CA before you stop trusting the old one")
	}

	return problems
}

// configWarnings covers certificates, policies and flags.
func (v view) configWarnings() (problems problemList) {
	problems = slices.Concat(v.expiryWarnings(), v.caWarnings())

	var expiries []int64
	for _, m := range v.members {
		if m.Reachable && m.CertificateExpiresUnixMs != 0 {
			expiries = append(expiries, m.CertificateExpiresUnixMs)
		}
	}
	if names := v.names(func(m member) bool { return m.Reachable && m.CertificateExpiresUnixMs != 0 }); names != "" {
		problems.add(fmt.Sprintf("a certificate or CA of %s expires soon or has expired (first expiry: %s)", names,
			time.UnixMilli(slices.Min(expiries)).UTC().Format(time.RFC3339)),
			"replace it; a member with an expired one accepts no new connections")
	}
	if names := v.names(func(m member) bool { return m.Reachable && m.CertificateRefused }); names != "" {
		problems.add(names+" cannot use the new certificate files, and has kept the previous certificate",
			"read the member's log, and correct the files before it restarts")
	}
	if names := v.names(func(m member) bool { return m.Reachable && m.PolicyUnhealthy }); names != "" {
		problems.add(names+" cannot reload the policy, or cannot reach one of its issuers", "read the member's log")
	}
	if some, others := v.disagree(member.GetRevocations); others != "" {
		problems.add(fmt.Sprintf("the revoked list of %s differs from that of %s", some, others),
			"give every member the same revoked list")
	}
	if some, others := v.disagree(member.GetPolicyRules); others != "" {
		const cause = "the policy rules or issuers of %s differ from those of %s, so a new leader may deny a holder"
		problems.add(fmt.Sprintf(cause, some, others), "give every member the same policy")
	}

	flags := map[string]string{}
	for _, m := range v.members {
		maps.Copy(flags, m.Settings)
	}

	for _, flag := range slices.Sorted(maps.Keys(flags)) {
		if some, others := v.disagree(func(m member) string { return m.Settings[flag] }); others != "" {
			problems.add(
				fmt.Sprintf("--%s of %s differs from that of %s", flag, others, some),
				"give every member the same value",
			)
		}
	}
	return problems
}

// disagree names the reachable members that report the most common value, and those that report another.
func (v view) disagree(value func(member) string) (most, others string) {
	counts := map[string]int{}
	common := ""
	for _, m := range v.members {
		if x := value(m); m.Reachable && x != "" {
			counts[x]++
			if counts[x] > counts[common] {
				common = x
			}
		}
	}
	return v.names(func(m member) bool { return m.Reachable && value(m) == common }),
		v.names(func(m member) bool { return m.Reachable && value(m) != "" && value(m) != common })
}
