package deploytest

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/ports"
)

const alertsFile = "deploy/prometheus/alerts.yaml"

type alertRule struct {
	Alert, Expr string
	Annotations map[string]string
}

func alertRules(t *testing.T) []alertRule {
	t.Helper()
	var file struct{ Groups []struct{ Rules []alertRule } }
	if err := yaml.Unmarshal([]byte(readFile(t, alertsFile)), &file); err != nil || len(file.Groups) != 1 {
		t.Fatalf("%s: want one group: %v", alertsFile, err)
	}
	return file.Groups[0].Rules
}

// series maps a metric and its labels to values in promtool's notation, one per minute.
type series map[string]string

// healthyMember is one of the two members of a healthy cluster.
var healthyMember = series{
	`up{}`:                                              "1x200",
	`coordd_can_renew{}`:                                "1x200",
	`coordd_can_grant{}`:                                "1x200",
	`coordd_voters{}`:                                   "2x200",
	`coordd_synced{}`:                                   "1x200",
	`coordd_policy_healthy{}`:                           "1x200",
	`coordd_short_of_cpu{}`:                             "0x200",
	`coordd_data_dir_usable{}`:                          "1x200",
	`coordd_authority_mode{}`:                           "1x200",
	`coordd_window_remaining_seconds{}`:                 "4.9 3.5x200",
	`coordd_arbiter_reachable{}`:                        "1x200",
	`coordd_arbiter_store_reachable{store="a"}`:         "1x200",
	`coordd_arbiter_store_reachable{store="b"}`:         "1x200",
	`coordd_arbiter_errors_total{}`:                     "0x200",
	`coordd_runs_paused{}`:                              "0x200",
	`coordd_fullest_shard_ratio{}`:                      "0.5x200",
	`coordd_fullest_quota_ratio{}`:                      "0.5x200",
	`coordd_ttl_ceiling_seconds{}`:                      "30x200",
	`coordd_compaction_pending_members{}`:               "0x200",
	`coordd_streams_failed_total{}`:                     "0x200",
	`coordd_authority_changes_total{reason="takeover"}`: "1x200",
	`coordd_authority_changes_total{reason="handover"}`: "0+1x200",
	`coordd_acquire_failures_total{reason="exhausted"}`: "0x200",
	`coordd_acquire_failures_total{reason="held"}`:      "0+9x200",
	`coordd_arbiter_duration_seconds_bucket{le="0.2"}`:  "0+99x200",
	`coordd_arbiter_duration_seconds_bucket{le="1.2"}`:  "0+99x200",
	`coordd_arbiter_duration_seconds_bucket{le="+Inf"}`: "0+99x200",
	`coordd_commit_duration_seconds_bucket{le="0.2"}`:   "0+99x200",
	`coordd_commit_duration_seconds_bucket{le="1.2"}`:   "0+99x200",
	`coordd_commit_duration_seconds_bucket{le="+Inf"}`:  "0+99x200",

	jobsCurrent:                         "1x200",
	jobOverdue:                          "0x200",
	jobFailing:                          "0x200",
	jobPaused:                           "0x200",
	jobLostSites:                        "0x200",
	jobNoScheduler:                      "0x200",
	jobGaveUp:                           "0x200",
	jobIncomplete:                       "0x200",
	jobRunning:                          "0x200",
	jobSuccess:                          "0x200",
	`coordd_job_overdue{lease="other"}`: "0x200",
	`coordd_job_last_success_timestamp_seconds{lease="other"}`: "0+60x200",
}

// expiringMetric has series only while a certificate expires soon.
const (
	expiringMetric = "coordd_expiring_certificate_timestamp_seconds"
	expiringClient = expiringMetric + `{kind="client",name="billing"}`
)

// failingMetric has series only while a part fails, and for up to a minute afterwards.
const (
	failingMetric = "coordd_failing_part"
	failingLink   = failingMetric + `{kind="link",name="between aws and azure"}`
)

const (
	jobsCurrent = `coordd_jobs_current{}`
	jobOverdue  = `coordd_job_overdue{lease="billing"}`
	jobFailing  = `coordd_job_failing{lease="billing"}`
	jobPaused   = `coordd_job_paused{lease="billing"}`
	jobRunning  = `coordd_job_running_seconds{lease="billing"}`
	jobSuccess  = `coordd_job_last_success_timestamp_seconds{lease="billing"}`

	jobLostSites   = `coordd_job_lost_sites{lease="billing"}`
	jobNoScheduler = `coordd_job_no_scheduler{lease="billing"}`
	jobIncomplete  = `coordd_job_incomplete{lease="billing"}`
	jobGaveUp      = `coordd_job_gave_up{lease="billing"}`
)

// Each case runs a healthy cluster next to a changed one. Exactly the listed alerts must fire, and
// only for the changed cluster.
func TestAlerts(t *testing.T) {
	t.Parallel()
	require(t, "promtool")
	const falls, gone = "1x4 0x200", "1x4 stale"
	noArbiter := series{
		`coordd_authority_mode{}`: "0x200", `coordd_arbiter_reachable{}`: "0x200",
		`coordd_window_remaining_seconds{}`: "0x200",
	}
	cases := []struct {
		name, fire, at string
		one, both      series // changes to one member and to both
	}{
		{name: "healthy", at: "195m"},
		{name: "no arbiter", both: noArbiter},
		{name: "follower", one: series{`coordd_window_remaining_seconds{}`: "0x200"}},
		{
			name: "restart", at: "7m", one: series{
				`up{}`: falls, `coordd_can_renew{}`: gone, `coordd_voters{}`: "2x4 stale",
			},
		},
		{
			name: "no service", fire: "Unavailable", both: series{
				`coordd_can_renew{}`: falls, `coordd_can_grant{}`: falls,
			},
		},
		{name: "all targets gone", fire: "Unavailable", both: series{`up{}`: gone, `coordd_can_renew{}`: gone}},
		{
			name: "never scraped", fire: "Unavailable MemberDown",
			both: series{`up{}`: "0x200", `coordd_can_renew{}`: "_", `coordd_voters{}`: "_"},
		},
		{name: "target gone", fire: "MemberDown", one: series{`up{}`: gone, `coordd_voters{}`: "2x4 stale"}},
		{
			name: "wrong credentials", fire: "ArbiterUnreachable",
			both: series{
				`coordd_authority_mode{}`: "0x200", `coordd_arbiter_reachable{}`: "0x200",
				`coordd_arbiter_errors_total{}`: "0+9x200",
			},
		},
		{
			name: "slow expiry", fire: "RaftSlow", one: series{
				`coordd_expiry_lag_seconds_bucket{le="1.2"}`:  "0+9x200",
				`coordd_expiry_lag_seconds_bucket{le="+Inf"}`: "0+9x200",
			},
		},
		{fire: "GrantsBlocked", both: series{`coordd_can_grant{}`: falls}},
		{name: "ephemeral members", both: series{`coordd_ephemeral{}`: "1x200", `coordd_voters{}`: "4x4 1x195"}},
		{fire: "MemberNotVoting", both: series{`coordd_voters{}`: "1x200"}},
		{
			fire: "FallbackMode", both: series{
				`coordd_authority_mode{}`: "2x200", `coordd_window_remaining_seconds{}`: "4 0x200",
			},
		},
		{fire: "Takeover", one: series{`coordd_authority_changes_total{reason="takeover"}`: "0x4 1x200"}},
		{
			name: "unstable quorum", fire: "Takeover",
			one: series{`coordd_authority_changes_total{reason="unstable"}`: "0x4 1x200"},
		},
		{fire: "PartFailing", one: series{failingLink: "_x14 1x200"}},
		{name: "rare link failures", fire: "PartFailing", one: series{failingLink: strings.Repeat("1 stale ", 20)}},
		{name: "link fails for two minutes", at: "19m", one: series{failingLink: "_x14 1 1 1 stale"}},
		{fire: "AuthorityRenewalLate", both: series{`coordd_window_remaining_seconds{}`: "4.9x4 2x200"}},
		{
			fire: "ArbiterUnreachable", one: series{
				`coordd_arbiter_reachable{}`: falls, `coordd_arbiter_store_reachable{store="a"}`: falls,
			},
		},
		{fire: "ArbiterStoreFailed", one: series{`coordd_arbiter_store_reachable{store="b"}`: falls}},
		{fire: "RunsPaused", both: series{`coordd_runs_paused{}`: "0x4 1x200"}},
		{fire: "JobOverdue", both: series{jobOverdue: "0x17 1x200"}},
		{name: "overdue job catches up", both: series{jobOverdue: "0x14 1x3 0x200", jobSuccess: "0x18 1140x200"}},
		{
			name: "frequent job misses one time", both: series{
				jobOverdue: "0x17 1 0x200", jobSuccess: "0+60x16 960 960 1140+60x200",
			},
		},
		{
			name: "frequent job never completes", fire: "JobOverdue JobFailing",
			both: series{jobOverdue: strings.Repeat("1 0 0 ", 9), jobFailing: "1x200"},
		},
		{fire: "JobPaused", both: series{jobPaused: "0x17 1x200"}},
		{fire: "JobSiteLost", one: series{jobLostSites: "0x18 1 1"}},
		{fire: "JobNoScheduler", both: series{jobNoScheduler: "0x18 1 1"}},
		{name: "heartbeats resume", both: series{jobsCurrent: "1x14 0x4 1", jobNoScheduler: "0x19 1"}},
		{fire: "JobGaveUp", both: series{jobGaveUp: "0x19 1"}},
		{name: "scheduler returns", both: series{jobNoScheduler: "1x19 0"}},
		{fire: "JobMisconfigured", both: series{`coordd_job_state{lease="billing",state="one site"}`: "1x200"}},
		{name: "long drain", both: series{`coordd_job_state{lease="billing",state="draining"}`: "1x200"}},
		{fire: "UnscheduledJobs", both: series{`coordd_jobs_unscheduled{}`: "0x14 2x200"}},
		{fire: "JobIncomplete", both: series{jobIncomplete: "0x4 1x200"}},
		{fire: "JobFailing", both: series{jobFailing: "0x4 1x200"}},
		{name: "retry is pending", both: series{jobFailing: "0x14 1x200"}},
		{fire: "JobRunningLong", at: "63m", both: series{jobRunning: "0+60x200"}},
		{name: "running job", at: "59m", both: series{jobRunning: "0+60x200"}},
		{
			name: "old list of jobs", one: series{
				jobsCurrent: "0x200", jobOverdue: "1x200", jobFailing: "1x200", jobRunning: "9000x200",
				jobPaused: "1x200", jobLostSites: "1x200", jobGaveUp: "1x200",
			},
		},
		{name: "list of jobs was old", one: series{jobsCurrent: "0x16 1x200", jobOverdue: "1x16 0x200"}},
		{
			name: "only old lists of jobs", fire: "JobOverdue JobsUnknown",
			both: series{jobsCurrent: falls, jobOverdue: "0x14 1x200", jobNoScheduler: "0x4 1x200"},
		},
		{fire: "ArbiterSlow", one: series{`coordd_arbiter_duration_seconds_bucket{le="0.2"}`: "0+90x200"}},
		{fire: "RaftSlow", one: series{`coordd_commit_duration_seconds_bucket{le="0.2"}`: "0+90x200"}},
		{fire: "ShardAlmostFull", one: series{`coordd_fullest_shard_ratio{}`: "0.9x200"}},
		{fire: "QuotaAlmostFull", one: series{`coordd_fullest_quota_ratio{}`: "0.9x200"}},
		{fire: "LimitReached", one: series{`coordd_acquire_failures_total{reason="exhausted"}`: "0x18 1x200"}},
		{name: "burst of jobs", one: series{`coordd_short_of_cpu{}`: "0x14 1 0x200"}},
		{fire: "DataDirUnusable", one: series{`coordd_data_dir_usable{}`: falls}},
		{fire: "ShortOfCPU", one: series{`coordd_short_of_cpu{}`: strings.Repeat("1 0 ", 20)}},
		{fire: "LongTTL", at: "61m", both: series{`coordd_ttl_ceiling_seconds{}`: "300x200"}},
		{name: "renewed certificate", both: series{expiringClient: "86400x14 stale"}},
		{fire: "CertificateExpiring", one: series{expiringClient: "86400x200"}},
		{name: "short issuer outage", one: series{`coordd_policy_healthy{}`: "1x14 0x200"}},
		{fire: "PolicyUnhealthy", one: series{`coordd_policy_healthy{}`: falls}},
		{fire: "NotSynced", one: series{`coordd_synced{}`: "0x200"}},
		{fire: "CompactionBlocked", at: "181m", one: series{`coordd_compaction_pending_members{}`: "1x200"}},
		{fire: "InvalidPeerMessages", one: series{`coordd_streams_failed_total{}`: "0x18 1x200"}},
	}
	// Job alerts are counted, because there must be one for each job and not for each member.
	const firing = `count by (alertname, coordd_cluster, lease) (ALERTS{alertstate="firing",lease!=""})
		or group by (alertname, coordd_cluster) (ALERTS{alertstate="firing",lease=""})`
	type object = map[string]any
	var tests []object
	tested := map[string]bool{}
	for _, c := range cases {
		var input, want []object
		for i, cluster := range []string{"healthy", "healthy", "changed", "changed"} {
			member := maps.Clone(healthyMember)
			if cluster == "changed" {
				maps.Copy(member, c.both)
			}
			if i == 3 {
				maps.Copy(member, c.one)
			}
			for name, values := range member {
				name = strings.Replace(name, "{", fmt.Sprintf(`{coordd_cluster=%q,instance="%d",`, cluster, i), 1)
				input = append(input, object{"series": name, "values": values})
			}
		}
		for alert := range strings.FieldsSeq(c.fire) {
			tested["Coordd"+alert] = true
			labels := `alertname="Coordd` + alert + `",coordd_cluster="changed"`
			if strings.HasPrefix(alert, "Job") && alert != "JobsUnknown" {
				labels += `,lease="billing"`
			}
			want = append(want, object{"labels": "{" + labels + "}", "value": 1})
		}
		tests = append(tests, object{"name": cmp.Or(c.name,
			c.fire), "interval": "1m", "input_series": input, "promql_expr_test": []object{{
			"expr": firing, "eval_time": cmp.Or(c.at, "20m"), "exp_samples": want,
		}}})
	}
	text, _ := json.Marshal(object{"rule_files": []string{filepath.Join(root, alertsFile)}, "tests": tests})
	run(t, nil, "promtool", "test", "rules", writeTemp(t, "tests.json", string(text)))

	runbook := strings.ToLower(readFile(t, "docs/guides/runbook.md"))
	for _, rule := range alertRules(t) {
		if !tested[rule.Alert] {
			t.Errorf("no case fires %s", rule.Alert)
		}
		anchor := strings.ToLower(rule.Alert)
		if !strings.HasSuffix(rule.Annotations["runbook_url"], "/docs/guides/runbook.md#"+anchor) ||
			!strings.Contains(runbook, "\n## "+anchor+"\n") {
			t.Errorf("%s does not link to its runbook entry", rule.Alert)
		}
	}
}

func TestAlertAndDashboardQueries(t *testing.T) {
	t.Parallel()
	require(t, "promtool")
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	if err := json.Unmarshal([]byte(readFile(t, "deploy/grafana/dashboard.json")), &dashboard); err != nil ||
		len(dashboard.Panels) == 0 {
		t.Fatalf("the dashboard has no panels: %v", err)
	}
	var queries []string
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			queries = append(queries, strings.ReplaceAll(target.Expr, "$__rate_interval", "1m"))
		}
	}
	rules := "groups:\n- name: dashboard\n  rules:\n"
	for i, query := range queries {
		rules += fmt.Sprintf("  - {record: query%d, expr: %q}\n", i, query)
	}
	run(t, nil, "promtool", "check", "rules", writeTemp(t, "rules.yaml", rules))
	for _, rule := range alertRules(t) {
		queries = append(queries, rule.Expr)
	}

	// The member is idle, so this also shows that the counters exist before their first event.
	web := ports.Address(t)
	table := startTable(t, fakedynamo.New("coordd"))
	start(t, []string{"AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test"}, coordd, "serve", "--name", "n1",
		"--listen", ports.Address(t), "--http", web, "--data-dir", t.TempDir(),
		"--arbiter", table.url, "--arbiter-id", table.id)
	eventually(t, func() error { // only a job has job metrics
		resp, err := http.Post("http://"+web+"/v1/job/schedule",
			"application/json", strings.NewReader(`{"lease":"billing","schedule":"0 2 * * *"}`))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("cannot schedule a job: %s", resp.Status)
		}
		return nil
	})
	eventually(t, func() error {
		resp, err := http.Get("http://" + web + "/metrics")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			return err
		}
		var missing []string
		selector := regexp.MustCompile(`\b((?:coordd|process|go)_\w+)(?:\{reason=~?"([\w|]+)")?`)
		for _, m := range selector.FindAllStringSubmatch(strings.Join(queries, "\n"), -1) {
			for reason := range strings.SplitSeq(m[2], "|") {
				pattern := `(?m)^` + m[1] + `[ {].*` + reason
				expected := m[1] != "coordd_cluster" && m[1] != expiringMetric && m[1] != failingMetric
				if expected && !regexp.MustCompile(pattern).Match(body) && !slices.Contains(missing, pattern) {
					missing = append(missing, pattern)
				}
			}
		}
		if len(missing) > 0 {
			return fmt.Errorf("the member has no metrics that match %q", missing)
		}
		return nil
	})
}
