package node_test

import (
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
)

func TestDeniedJobIsReportedAgainstItsClient(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, `
  - {subjects: ["cert:tenant"], names: [tenant/*], verbs: [acquire]}
  - {subjects: ["cert:billing"], names: [billing], verbs: [acquire]}
  - {subjects: ["cert:ops"], names: ["*"], verbs: [admin]}`, func(c *node.Config) {
		c.Arbiter, c.Bootstrap, c.Join = setup.Memory(setup.Settings{}), false, nil
	})
	ctx := timeout(t)
	billing := s.dial(s.cert("billing"), s.nodes[0])
	tenant := must(s.dial(s.cert("tenant"), s.nodes[0]).Runs())
	ops := must(s.dial(s.cert("ops"), s.nodes[0]).Runs())
	must(clienthook.Of(billing).SetSchedule(ctx, "billing", must(runs.ParseSchedule("@yearly")), time.Now()))

	beat := runs.Heartbeat{ID: leases.NewID(), Leases: []string{"billing"}}
	var list runs.JobList
	for len(list.Unscheduled) == 0 { // must panics when ctx ends
		must(tenant.Heartbeat(ctx, beat))
		time.Sleep(50 * time.Millisecond)
		list = must(ops.Jobs(ctx, ""))
	}

	if u := list.Unscheduled[0]; !u.Denied || u.Client != "cert:tenant" || u.Names[0] != "billing" {
		t.Errorf("got %#v, want the tenant's denied job", u)
	}
	if !list.Jobs[0].NoScheduler() {
		t.Errorf("the tenant counts as a scheduler: %v", list.Jobs[0].Sites)
	}
	if got := must(tenant.Jobs(ctx, "tenant/")).Unscheduled; len(got) != 1 {
		t.Errorf("the tenant got %v, want its denied job", got)
	}
	if got := must(must(billing.Runs()).Jobs(ctx, "")).Unscheduled; len(got) > 0 {
		t.Errorf("another client got %v", got)
	}
	if got := must(ops.Jobs(ctx, "billing")).Unscheduled; len(got) > 0 {
		t.Errorf("a check of another prefix got %v", got)
	}
}
