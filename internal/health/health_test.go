package health

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// cluster returns the status of a serving leader. members has the site of n1, n2 and so on, or "-"
// for none. stores has entries of the form KIND or KIND@SITE. A final "!" marks either as down.
func cluster(members, stores string) *coorddv1.ClusterStatus {
	c := &coorddv1.ClusterStatus{Node: "n1", Leader: "n1", Serving: true}
	a := &coorddv1.Authority{Mode: "raft", Arbiter: &coorddv1.ArbiterHealth{Store: "stores"}}
	for i, m := range strings.Fields(members) {
		site, down := strings.CutSuffix(m, "!")
		name := fmt.Sprintf("n%d", i+1)
		c.Members = append(c.Members,
			&coorddv1.Member{Name: name, Site: strings.Trim(site, "-"), Voter: true, Reachable: !down})
		a.TakeoverCandidates = append(a.TakeoverCandidates, name)
	}
	up := 0
	for s := range strings.FieldsSeq(stores) {
		s, down := strings.CutSuffix(s, "!")
		kind, site, _ := strings.Cut(s, "@")
		provider := map[string]string{"table": "aws", "blob": "azure"}[kind]
		a.Arbiter.Stores = append(a.Arbiter.Stores,
			&coorddv1.ArbiterHealth{Store: s, Site: site, Provider: provider, Reachable: !down})
		if !down {
			up++
		}
		c.Authority, a.Arbiter.Reachable = a, 2*up > len(a.Arbiter.Stores)
	}
	return c
}

const (
	twoClouds   = "aws aws azure azure"
	threeStores = "table blob pg@gcp"
)

func TestSurvival(t *testing.T) {
	type status = coorddv1.ClusterStatus
	const everything = "survives: any one member, any one store, loss of aws, loss of azure, loss of gcp"
	for _, c := range []struct {
		name, members, stores string
		change                func(*status)
		want                  string
	}{
		{
			"one table", twoClouds, "table", nil,
			"survives: any one member, loss of azure; does not survive: loss of aws",
		},
		{
			"sites in capitals", "AWS aws Azure", "table", nil,
			"survives: any one member, loss of Azure; does not survive: loss of AWS",
		},
		{
			"a Raft quorum does not replace the table", twoClouds + " gcp", "table", nil,
			"survives: any one member, loss of azure, loss of gcp; does not survive: loss of aws",
		},
		{
			"two stores", twoClouds, "table blob", nil,
			"survives: any one member; needs coordd arbiter remove: loss of a store, loss of aws, loss of azure",
		},
		{
			"two stores, perhaps at one site", twoClouds, "table pg", nil,
			"survives: any one member; needs coordd arbiter remove: loss of a store; does not survive: loss of aws; " +
				"unknown: loss of azure (add site= to the --arbiter URL of pg)",
		},
		{"three stores", twoClouds, threeStores, nil, everything},
		{
			"two of three at one site", twoClouds, "table blob pg@azure", nil,
			"survives: any one member, any one store, loss of aws; does not survive: loss of azure",
		},
		{
			"tables labeled by region", twoClouds, "table@r1 table@r2 blob", nil,
			"survives: any one member, any one store, loss of azure, loss of r1, loss of r2; " +
				"does not survive: loss of aws",
		},
		{
			"the only store is at a third site", twoClouds, "pg@gcp", nil,
			"survives: any one member, loss of aws, loss of azure; does not survive: loss of gcp",
		},
		{
			"unlabeled PostgreSQL", twoClouds, "table blob pg", nil,
			"survives: any one member, any one store; unknown: " +
				"loss of aws, loss of azure (add site= to the --arbiter URL of pg)",
		},
		{
			"sites that name no provider", "east west", "table", nil,
			"survives: any one member; unknown: loss of east, loss of west (add site= to the --arbiter URL of table)",
		},
		{
			"sites that mention a provider", "aws-eu aws-us azure-eu", "table", nil,
			"survives: any one member, loss of azure-eu; unknown: " +
				"loss of aws-eu, loss of aws-us (add site= to the --arbiter URL of table)",
		},
		{
			"a provider includes its regions", "aws-eu aws-us", "table@aws blob@azure pg@gcp", nil,
			"survives: any one member, any one store, loss of aws-eu, loss of aws-us, loss of azure, loss of gcp; " +
				"does not survive: loss of aws",
		},
		{
			"labeled table", "east west", "table@east", nil,
			"survives: any one member, loss of west; does not survive: loss of east",
		},
		{"one site", "dev dev dev", "memory", nil, "survives: any one member; does not survive: loss of dev"},
		{
			"no sites", "- - -", "table", nil,
			"survives: any one member; unknown: loss of a site (set --site on n1, n2, n3)",
		},
		{
			"one member without a site", "azure -", "table", nil,
			"survives: any one member; unknown: loss of azure (set --site on n2)",
		},
		{"one member", "-", "table", nil, "does not survive: loss of a member"},
		{
			"Raft on two sites", twoClouds, "", nil,
			"survives: any one member; does not survive: loss of aws, loss of azure",
		},
		{"Raft on three sites", "a b c", "", nil, "survives: any one member, loss of a, loss of b, loss of c"},
		{"Raft with a member down", "a b c!", "", nil, "does not survive: loss of a member, loss of a, loss of b"},
		{
			"Raft with a non-voter", "a b c", "", func(c *status) { c.Members[2].Voter = false },
			"survives: loss of c; does not survive: loss of n1 or n2, loss of a, loss of b",
		},
		{
			"a store is down", twoClouds, "table! blob pg@gcp", nil,
			"survives: any one member, loss of aws; does not survive: loss of a store, loss of azure, loss of gcp",
		},
		{
			"the table is down", twoClouds, "table!", nil,
			"does not survive: loss of a member, loss of aws, loss of azure",
		},
		{
			"a cloud is down", "azure azure aws! aws!", "table! blob pg@gcp", nil,
			"survives: any one member; does not survive: loss of a store, loss of azure, loss of gcp",
		},
		{
			"one site cannot reach the third store", twoClouds, threeStores,
			func(c *status) {
				c.Members[2].FailedStores, c.Members[3].FailedStores = []string{"pg@gcp"}, []string{"other name"}
			},
			"survives: any one member, any one store, loss of azure, loss of gcp; does not survive: loss of aws",
		},
		{
			"only the leader reaches the table", "azure aws", "table", func(c *status) {
				c.Members[1].NoArbiter = true
			},
			"does not survive: loss of n1, loss of aws, loss of azure",
		},
		{
			"the other site may not take over", "azure aws", "table", func(c *status) {
				c.Authority.TakeoverCandidates = []string{"n1"}
			},
			"does not survive: loss of n1, loss of aws, loss of azure",
		},
		{
			"an unused store", twoClouds, threeStores + " pg@old!", func(c *status) {
				c.Authority.Arbiter.Stores[3].Unused = true
			}, everything,
		},
	} {
		s := cluster(c.members, c.stores)
		if c.change != nil {
			c.change(s)
		}
		if got := DescribeSurvival(Assess(s).Survival); got != c.want {
			t.Errorf("%s:\n got %s\nwant %s", c.name, got, c.want)
		}
	}
}

func TestUnavailableClusterClaimsNothing(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.Serving = false
	if got := Assess(c).Survival; got != nil {
		t.Errorf("got %v", got)
	}
}

func TestStoreProblems(t *testing.T) {
	some, unused := cluster(twoClouds, threeStores), cluster(twoClouds, threeStores+" pg@old!")
	some.Members[2].FailedStores, some.Members[3].FailedStores = []string{"table"}, []string{"table"}
	some.Members[2].StoreErrors, some.Members[3].StoreErrors = []string{"wrong password"}, []string{"wrong password"}
	_, initStep := errs.Split(arbiter.ErrNoStore)
	down := func(stores, err string, others bool) *coorddv1.ClusterStatus {
		c := cluster(twoClouds, stores)
		c.Authority.Arbiter.Error, c.Authority.Arbiter.NextStep = errs.Cut(err, initStep)
		for _, m := range c.Members[1:] {
			m.NoArbiter = others
		}
		return c
	}
	blocked := cluster(twoClouds, threeStores)
	blocked.Authority.RunsPaused = true
	all := cluster(twoClouds, "table! blob pg")
	for _, m := range all.Members {
		m.FailedStores = []string{"table"}
	}
	unused.Authority.Arbiter.Stores[3].Unused = true
	if got := Assess(unused); got.Health != Healthy {
		t.Errorf("an unused store is down: got %+v", got)
	}
	for _, c := range []struct {
		status      *coorddv1.ClusterStatus
		cause, next string
	}{
		{all, "n1, n2, n3, n4 cannot use a store of the arbiter (table)", "coordd arbiter add"},
		{some, "n3, n4 cannot use a store of the arbiter (table): wrong password", "coordd arbiter check"},
		{down("table!", "refused", false), "n1 cannot use the arbiter (stores): refused", "coordd arbiter check"},
		{
			down("table!", "refused", true),
			"n1, n2, n3, n4 cannot use the arbiter (stores), so run --once is stopped",
			"coordd arbiter check on the member's machine, and restart no member",
		},
		{down("table! blob! pg", "no majority (a; b)", false), "no majority (a; b)", "coordd arbiter check"},
		{down("table!", arbiter.ErrNoStore.Error(), false), "does not exist", "coordd arbiter init"},
		{blocked, "all runs and restores are paused", "coordd job resume"},
		{cluster(twoClouds, "table! blob"), "n1 cannot use the arbiter", "coordd arbiter remove"},
	} {
		got := Assess(c.status)
		if p := got.Problems; got.Health != Degraded || len(p) != 1 || !strings.Contains(p[0].Cause, c.cause) ||
			!strings.Contains(p[0].NextStep, c.next) {
			t.Errorf("got %+v, want one problem with %q and %q", got, c.cause, c.next)
		}
	}
}

func TestHeadlineNamesLostSites(t *testing.T) {
	const awsLost, headline = "aws! aws! azure azure", "aws is unreachable; azure grants leases"
	leaderless, revoked := cluster(awsLost, ""), cluster("a b c!", "")
	leaderless.Cluster, leaderless.Node, leaderless.Leader, leaderless.Serving = "id", "n3", "", false
	revoked.Members[2].TlsError = "revoked"
	for _, c := range []struct {
		status *coorddv1.ClusterStatus
		want   string
	}{
		{cluster(awsLost, "table! blob pg"), headline},
		{cluster(awsLost, "table blob pg!"), headline + "|n1 cannot use a store of the arbiter (pg): no response"},
		{cluster("a a! b c! d!", threeStores), "c, d are unreachable; a, b grant leases|cannot reach n2"},
		{cluster("- - -!", ""), "cannot reach n3"},
		{revoked, "cannot connect to n3: revoked"},
		{leaderless, "aws is unreachable; no leader, 2 of 4 voters reachable, 3 needed (member n3: none)"},
	} {
		var causes []string
		for _, p := range Assess(c.status).Problems {
			causes = append(causes, p.Cause)
		}
		if got := strings.Join(causes, "|"); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

func TestTLSFailureIsNoPartition(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	m := c.Members[3]
	m.Reachable, m.TlsError, c.Authority.Partitioned = false, "it is revoked", []string{m.Name}
	v := Assess(c)
	if v.Health != Degraded || len(v.Problems) != 1 || !strings.HasSuffix(v.Problems[0].Cause, m.TlsError) {
		t.Errorf("got %v, want only the TLS error", v)
	}
}

func TestUnsyncedMemberNamesThoseItWaitsFor(t *testing.T) {
	for _, tt := range []struct{ members, cause, next string }{
		{"azure azure! aws! aws", "n1 cannot sync without n3,", "bring back n3; if one is permanently lost, run"},
		{"aws aws aws!", "n1 cannot sync without n3,", "bring back n3;"},
		{"azure azure! aws aws", "waiting for n1 to catch up", "do not restart"},
	} {
		c := cluster(tt.members, threeStores)
		c.Members[0].Unsynced = true
		if p := Assess(c).Problems; len(p) != 2 || !strings.HasPrefix(p[1].Cause, tt.cause) ||
			!strings.HasPrefix(p[1].NextStep, tt.next) {
			t.Errorf("%s: got %v, want %q and %q", tt.members, p, tt.cause, tt.next)
		}
	}
}

func TestMissingMembersThreatenAndThenBlockCheckpoints(t *testing.T) {
	for members, want := range map[string]string{
		"aws aws azure azure":   "",
		"aws! aws! azure azure": "may not survive another failure without n1, n2",
		"aws! aws azure! azure": "cannot restore their checkpoints without n1, n3",
		"aws! aws aws":          "may not survive another failure without n1",
		"aws! aws! aws":         "cannot restore their checkpoints without n1, n2",
	} {
		c := cluster(members, threeStores)
		c.JobState = &coorddv1.JobState{Checkpoints: 1}
		v := Assess(c)
		got := v.Survival.GetHint()
		for _, p := range v.Problems {
			got += p.Cause
		}
		if strings.Count(got, "checkpoints") != min(len(want), 1) || !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", members, got, want)
		}
	}
}

func TestFailingLinkExplainsFallbackMode(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.Authority.Mode = "fallback"
	c.Authority.GraceDone = true
	c.Authority.StabilityWaitMs = 41_200
	c.Leader = "" // the link is down at the moment
	c.FailingParts = []*coorddv1.FailingPart{{Kind: PartLink, Cause: "the link to n2 keeps failing"}}

	v := Assess(c)
	if v.Health != Degraded || len(v.Problems) != 2 {
		t.Fatalf("got %v, want a degraded cluster with two problems", v)
	}

	for i, want := range []string{"the link to n2 keeps failing.*packet loss", "proved stable.*wait 42s"} {
		if got := v.Problems[i].String(); !regexp.MustCompile(want).MatchString(got) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestShortageOfCPUIsAWarning(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.Members[1].ShortOfCpu = true
	if v := Assess(c); v.Health != Healthy || len(v.Problems) != 1 ||
		!strings.Contains(v.Problems[0].Cause, "CPU of "+c.Members[1].Name+",") {
		t.Errorf("got %v, want a warning that names the member", v)
	}
}

func TestUnusableDataDirIsAWarning(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.Members[1].DataDirError = "too many open files"
	if v := Assess(c); v.Health != Healthy || len(v.Problems) != 1 ||
		v.Problems[0].Cause != c.Members[1].Name+" cannot use its data directory: too many open files" {
		t.Errorf("got %v, want a warning that names the member and the cause", v)
	}
}

func TestWrongClockIsAWarning(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.Members[1].ClockOffsetMs = -90_000
	if v := Assess(c); v.Health != Healthy || len(v.Problems) != 1 ||
		!strings.Contains(
			v.Problems[0].Cause,
			"clock of "+c.Members[1].Name+" differs from the cluster's time by -1m30s",
		) {
		t.Errorf("got %v, want a warning that names the member", v)
	}
}

func TestAlmostFullTotalNamesItsSetting(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.FullestQuota = &coorddv1.QuotaUse{Resource: "bytes", Used: 81, Limit: 100, Flag: "--total"}
	if p := Assess(c).Problems; len(p) != 1 || p[0].Cause != "the cluster uses 81 of its 100 bytes" ||
		!strings.HasSuffix(p[0].NextStep, "raise --total") {
		t.Errorf("got %v, want a warning about the total", p)
	}
}

func TestWaitForTheArbiterNamesTheRule(t *testing.T) {
	c := cluster(twoClouds, threeStores)
	c.FullestQuota = &coorddv1.QuotaUse{Rule: "[a*]", Resource: quotas.ArbiterWait, Used: 3700, Limit: 1000}
	const want = "the arbiter is overloaded, so requests under the policy rule for [a*] wait for 3.7s"
	if p := Assess(c).Problems; len(p) != 1 || p[0].Cause != want {
		t.Errorf("got %v, want %q", p, want)
	}
	c.FullestQuota.Rule, c.FullestQuota.Flag = "", "the arbiter's capacity"
	if p := Assess(c).Problems; len(p) != 1 || !strings.HasSuffix(p[0].Cause, "and renewals wait for 3.7s") {
		t.Errorf("got %v, want no rule as the cause", p)
	}
}

func TestLimitsDegradeHealthBeforeTheyAreReached(t *testing.T) {
	for used, want := range map[uint32]int{80: 0, 81: 2} {
		c := cluster(twoClouds, threeStores)
		c.Authority.Shards = &coorddv1.Shards{Bytes: 100, FullestBytes: used}
		c.FullestQuota = &coorddv1.QuotaUse{Rule: "[a/*]", Used: uint64(used), Limit: 100}
		if v := Assess(c); len(v.Problems) != want || (v.Health == Degraded) != (want > 0) {
			t.Errorf("at %d%%: got %v, want %d problems", used, v, want)
		}
		c.Authority.Shards = nil
		if v := Assess(c); v.Health != Healthy || strings.Contains(v.String(), "[a/*]") != (want > 0) {
			t.Errorf("only a quota at %d%%: got %v, want at most a warning", used, v)
		}
	}
}
