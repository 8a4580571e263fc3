package admincmd

import (
	"bytes"
	"context"
	"io"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestStatusOutput(t *testing.T) {
	serving := &coorddv1.ClusterStatus{
		Cluster: "000102030405060708090a0b0c0d0e0f", Node: "n2", Version: "0.1.0",
		Leader: "n2", LeaderAddress: "10.0.0.2:7420", Serving: true, State: "serving",
		Term: 3, Epoch: 1, Revision: 1234, Leases: 2, Waiters: 1, ElectionTimeoutMs: 1000,
		Domains: []*coorddv1.Domain{
			{Name: "@jobs", Delegate: "n1", Reported: true, Leases: 12},
			{Name: "@mail", Delegate: "n4"},
			{Name: "@new", Delegate: "n3"},
		},
		Members: []*coorddv1.Member{
			{
				Name: "n2", ServerId: "n2.0c0d", Address: "10.0.0.2:7420", Site: "aws", Voter: true, Leader: true,
				Reachable: true,
			},
			{
				Name: "n1", ServerId: "n1.0a0b", Address: "10.0.0.1:7420", Site: "aws", Voter: true, Reachable: true,
				RoundTripUs: 412,
			},
			{
				Name: "n3", ServerId: "n3.0e0f", Address: "10.1.0.1:7420", Site: "azure-west", Reachable: true,
				RoundTripUs: 23100, Note: "catching up",
			},
			{Name: "n4", ServerId: "n4.1011", Address: "10.1.0.2:7420", Voter: true},
		},
	}
	for _, c := range []struct {
		name string
		resp *coorddv1.StatusResponse
		code int
	}{
		{name: "cluster", code: cli.ExitDegraded, resp: &coorddv1.StatusResponse{Cluster: serving}},
		{name: "cluster-without-leader", code: cli.ExitUnavailable, resp: &coorddv1.StatusResponse{
			Cluster: &coorddv1.ClusterStatus{
				Cluster: serving.Cluster, Node: "n3", Version: "0.1.0", State: "looking for a leader",
				Term: 4, Epoch: 1,
				ElectionTimeoutMs: 1000,
				Members: []*coorddv1.Member{
					{Name: "n1", ServerId: "n1.0a0b", Address: "10.0.0.1:7420", Voter: true, RoundTripUs: 412},
					{Name: "n3", ServerId: "n3.0e0f", Address: "10.1.0.1:7420", Voter: true, Reachable: true},
					{Name: "n4", ServerId: "n4.1011", Address: "10.1.0.2:7420", Reachable: true},
				},
			},
		}},
		{name: "cluster-not-bootstrapped", code: cli.ExitUnavailable, resp: &coorddv1.StatusResponse{
			Cluster: &coorddv1.ClusterStatus{
				Node: "n1", Version: "0.1.0", State: "waiting for n2 at 10.0.0.2:7420", ElectionTimeoutMs: 1000,
			},
		}},
		{name: "raft-window", resp: arbiterStatus(nil)},
		{name: "store-failed", code: cli.ExitDegraded, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Members[0].Site, c.Members[1].Site = "aws", "azure"
			c.Members[0].FailedStores = []string{"PostgreSQL db.example/coordd"}
			c.Members[1].FailedStores = c.Members[0].FailedStores
			c.Authority.Arbiter = &coorddv1.ArbiterHealth{
				Store: "3 stores", Reachable: true, RoundTripUs: 21000, Stores: []*coorddv1.ArbiterHealth{
					{
						Store: "DynamoDB table coordd in eu-central-1", Provider: "aws", Reachable: true,
						RoundTripUs: 21000,
					},
					{Store: "Blob container acme/coordd", Provider: "azure", Reachable: true, RoundTripUs: 4100},
					{
						Store: "PostgreSQL db.example/coordd", Site: "gcp", RoundTripUs: 9000, Errors: 17,
						Error: "connection refused",
					},
					{Store: "PostgreSQL old.example/coordd", Unused: true, Error: "no such host"},
				},
			}
		})},
		{name: "mixed-releases", resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Members[0].Release, c.Members[1].Release = "0.2.0", "0.1.0 (1f0c2a9b7d3e)"
			c.FeatureLevel = 1
		})},
		{name: "drills", resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Drills, c.Members[0].Settings = true, map[string]string{"enable-drills": "true"}
		})},
		{name: "job-state", code: cli.ExitDegraded, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.JobState = &coorddv1.JobState{
				Checkpoints: 12, CheckpointBytes: 34567, Synced: true, Topics: 2, Messages: 40, TopicBytes: 56789,
				GossipMembers: new(uint32(3)),
			}
			c.Members[0].Unsynced = true
		})},
		{name: "job-state-unsynced", code: cli.ExitDegraded, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.JobState = &coorddv1.JobState{
				Checkpoints: 12, CheckpointBytes: 34567, Unsynced: []string{"n1", "n3"}, Disconnected: []string{"n3"},
				Compactable: 7, CompactionPendingMembers: []string{"n3"},
			}
			c.Members[1].Unsynced = true
			c.Members[0].Voter, c.Members[0].Note, c.Members[0].Unsynced = false, "catching up", true
			c.Members = append(c.Members, &coorddv1.Member{
				Name: "n3", ServerId: "n3.0e0f", Address: "10.1.0.1:7420", Voter: true, Unsynced: true,
			})
		})},
		{name: "raft-unanimity", code: cli.ExitDegraded, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Authority.WindowSource, c.Authority.WindowRemainingMs = "unanimity", 2345
			c.Authority.Arbiter = &coorddv1.ArbiterHealth{
				Store: "DynamoDB table coordd in eu-central-1", RoundTripUs: 4100, Errors: 17,
				Error: "dial tcp: i/o timeout",
			}
		})},
		{name: "raft-no-window", code: cli.ExitUnavailable, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Serving, c.State = false, "waiting for a window"
			c.Authority.WindowSource, c.Authority.WindowRemainingMs = "", 0
			c.Authority.Arbiter = &coorddv1.ArbiterHealth{
				Store: "DynamoDB table coordd in eu-central-1", Errors: 17, Error: "dial tcp: i/o timeout",
			}
		})},
		{name: "fallback-grace", code: cli.ExitUnavailable, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			fallback(c)
			c.Authority.GraceRemainingMs = 12345
		})},
		{name: "fallback", code: cli.ExitDegraded, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			fallback(c)
			c.Authority.GraceDone = true
		})},
		{name: "fallback-pinned", code: cli.ExitDegraded, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			fallback(c)
			c.Authority.GraceDone, c.Authority.Pinned = true, true
			c.Authority.History[1].Reason = "handover"
		})},
		{name: "importing", code: cli.ExitUnavailable, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			fallback(c)
			c.Serving, c.State = false, "importing leases"
			c.Leader, c.LeaderAddress = "n3", "10.1.0.1:7420"
			c.Authority.Mode, c.Authority.Epoch, c.Authority.GraceDone, c.Authority.Owner, c.Authority.OwnerTerm = "importing",
				9, true, "n3", 5
		})},
		{name: "arbiter-not-read", code: cli.ExitUnavailable, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Cluster, c.Leader, c.LeaderAddress, c.Serving, c.State, c.Members = "", "", "", false,
				"looking for the cluster", nil
			c.Authority = &coorddv1.Authority{
				Arbiter: &coorddv1.ArbiterHealth{
					Store: "DynamoDB table coordd in eu-central-1", Errors: 2, Error: "no such host",
				},
			}
		})},
		{name: "arbiter-foreign", code: cli.ExitUnavailable, resp: arbiterStatus(func(c *coorddv1.ClusterStatus) {
			c.Cluster, c.Leader, c.LeaderAddress, c.Serving, c.State, c.Members = "", "", "", false,
				"looking for the cluster", nil
			c.Authority = &coorddv1.Authority{
				Arbiter: &coorddv1.ArbiterHealth{
					Store: "DynamoDB table coordd in eu-central-1", Reachable: true, RoundTripUs: 4100,
					Error: "the arbiter's root register does not belong to this cluster",
				},
			}
		})},
	} {
		view := statusView{cluster: c.resp.Cluster, verdict: health.Assess(c.resp.Cluster), verbose: true}
		if got := cli.ExitCode(view.err()); got != c.code {
			t.Errorf("%s: got code %d, want %d", c.name, got, c.code)
		}
		var b bytes.Buffer
		view.WriteText(&b)
		golden.Check(t, filepath.Join("testdata", "status", c.name+".text"), b.Bytes())
	}
}

// Without --verbose the text has no protocol state. The JSON is a StatusResponse.
func TestDefaultStatusOutput(t *testing.T) {
	c := arbiterStatus(nil).Cluster
	silent := &coorddv1.Verdict{
		Health: health.Unavailable, Problems: []*coorddv1.Problem{{Cause: "no member responded", NextStep: "check"}},
	}
	for name, view := range map[string]statusView{
		"default":   {cluster: c, verdict: health.Assess(c), jobs: "2 ok"},
		"no-member": {verdict: silent},
	} {
		compare(t, filepath.Join("testdata", "status", name), 0,
			func(w io.Writer, out cli.Output) error { return out.Print(w, view) })
	}
}

// listedJobs is a backend with a fixed list of jobs.
type listedJobs struct {
	runs.Backend
	jobs []runs.Job
	err  error
}

func (b listedJobs) Jobs(context.Context, string) (runs.JobList, error) {
	return runs.JobList{Jobs: b.jobs}, b.err
}

func TestStatusMentionsJobs(t *testing.T) {
	job := func(sites ...runs.Site) []runs.Job { return []runs.Job{{Lease: "j", Schedule: "@daily", Sites: sites}} }
	up, lost := runs.Site{Name: "aws-eu", Live: true}, runs.Site{Name: "azure"}
	for _, c := range []struct {
		backend listedJobs
		want    string
	}{
		{listedJobs{err: leases.ErrDenied}, `reachable\nsurvives: loss of aws, loss of azure\n$`},
		{listedJobs{err: leases.ErrUnavailable}, `schedulers are unknown\)\nunknown, because`},
		{listedJobs{jobs: job(up, runs.Site{Name: "azure", Live: true})}, `reachable\nsurvives: loss of aws, loss of azure\n1 ok$`},
		{listedJobs{jobs: job(up)}, `reachable\nsurvives: loss of aws \(except job "j".* azure\n1 ok$`},
		{listedJobs{jobs: job(up, lost)}, `(?s)warning: job "j" has lost.* aws \(except job "j".* azure\n1 site lost$`},
		{listedJobs{jobs: slices.Repeat(job(up, lost), 1000)}, `(?s)^.{0,250}1000 jobs need.* aws \(except 1000 jobs`},
	} {
		v := statusView{verdict: &coorddv1.Verdict{
			Health: health.Healthy, Survival: &coorddv1.Survival{Survives: []string{"loss of aws", "loss of azure"}},
		}}
		v.addJobs(t.Context(), c.backend)
		var text strings.Builder
		v.WriteText(&text)
		if got := text.String() + v.jobs; !regexp.MustCompile(c.want).MatchString(got) {
			t.Errorf("got %q, want %s", got, c.want)
		}
	}
}

// arbiterStatus returns the status of a leader with an open window, after applying change.
func arbiterStatus(change func(*coorddv1.ClusterStatus)) *coorddv1.StatusResponse {
	c := &coorddv1.ClusterStatus{
		Cluster: "000102030405060708090a0b0c0d0e0f", Node: "n2", Version: "0.1.0",
		Leader: "n2", LeaderAddress: "10.0.0.2:7420", Serving: true, State: "serving",
		Term: 3, Epoch: 7, Revision: 1234, Leases: 2, ElectionTimeoutMs: 1000,
		Members: []*coorddv1.Member{
			{Name: "n1", ServerId: "n1.0a0b", Address: "10.0.0.1:7420", Voter: true, Reachable: true, RoundTripUs: 412},
			{Name: "n2", ServerId: "n2.0c0d", Address: "10.0.0.2:7420", Voter: true, Leader: true, Reachable: true},
		},
		Authority: &coorddv1.Authority{
			Mode: "raft", Epoch: 7, RaftEpoch: 7, Group: "101112131415161718191a1b1c1d1e1f", Owner: "n2", OwnerTerm: 3,
			Sequence: 4321, TakeoverCandidates: []string{"n1", "n2"}, TtlCeilingMs: 30000, LeaseMs: 10000,
			MaxClockDrift:     0.01,
			WindowRemainingMs: 7200, WindowSource: "arbiter",
			Arbiter: &coorddv1.ArbiterHealth{
				Store: "DynamoDB table coordd in eu-central-1", Reachable: true, RoundTripUs: 4100,
			},
			Shards: &coorddv1.Shards{Count: 256, Bytes: 65536, Fullest: 17, FullestBytes: 12345},
			History: []*coorddv1.AuthorityChange{
				{Epoch: 7, Mode: "raft", Node: "n1", Reason: "imported", AtUnixMs: 1767225600000},
			},
		},
	}
	if change != nil {
		change(c)
	}
	if h := c.GetAuthority().GetArbiter(); h != nil && h.Stores == nil { // as a node lists its only store
		h.Stores = []*coorddv1.ArbiterHealth{
			{Store: h.Store, Provider: "aws", Reachable: h.Reachable, RoundTripUs: h.RoundTripUs},
		}
	}
	return &coorddv1.StatusResponse{Cluster: c}
}

// fallback changes a status to that of a node that has taken over.
func fallback(c *coorddv1.ClusterStatus) {
	a := c.Authority
	c.Node, c.Leader, c.LeaderAddress, c.State = "n1", "", "", "serving in fallback mode"
	c.Members[1].Leader, c.Members[1].Reachable = false, false
	c.Epoch, a.Epoch, a.Mode, a.Owner, a.OwnerTerm = 8, 8, "fallback", "n1", 0
	a.WindowSource, a.WindowRemainingMs = "", 0
	a.History = append(a.History,
		&coorddv1.AuthorityChange{Epoch: 8, Mode: "fallback", Node: "n1", Reason: "takeover", AtUnixMs: 1767225611234})
}

func TestHistoryOutput(t *testing.T) {
	unread := arbiterStatus(func(c *coorddv1.ClusterStatus) {
		c.Authority = &coorddv1.Authority{
			Arbiter: &coorddv1.ArbiterHealth{Store: "DynamoDB table coordd", Error: "no such host"},
		}
	})
	without := arbiterStatus(func(c *coorddv1.ClusterStatus) { c.Authority = nil })
	for _, c := range []struct {
		name string
		resp *coorddv1.StatusResponse
		code int
	}{
		{"history", arbiterStatus(fallback), 0},
		{"history-without-arbiter", without, 0},
		{"history-not-read", unread, cli.ExitUnavailable},
	} {
		compare(t, filepath.Join("testdata", "status", c.name), c.code, func(w io.Writer, out cli.Output) error {
			return printHistory(w, out, c.resp)
		})
	}
}

// compare checks print's exit code, and compares its text and JSON output with golden files.
func compare(t *testing.T, file string, code int, print func(io.Writer, cli.Output) error) {
	t.Helper()
	for _, format := range []string{"text", "json"} {
		t.Run(filepath.Base(file)+"/"+format, func(t *testing.T) {
			var (
				b   bytes.Buffer
				out = cli.Output{Format: flagset.NewChoice("text", "json")}
			)
			if err := out.Format.Set(format); err != nil {
				t.Fatal(err)
			}
			err := print(&b, out)
			if got := cli.ExitCode(err); got != code {
				t.Errorf("got code %d (%v), want %d", got, err, code)
			}
			if err != nil {
				b.WriteString("error: " + err.Error() + "\n")
			}
			golden.Check(t, file+"."+format, b.Bytes())
		})
	}
}
