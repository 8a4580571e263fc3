# Give every member's scrape target a coordd_cluster label, with the same value at both sites.
# docs/guides/runbook.md has the scrape configuration and explains each alert.
groups:
  - name: coordd
    interval: 15s
    rules:
      - alert: CoorddUnavailable
        expr: |
          group by (coordd_cluster) (last_over_time(coordd_can_renew[1d]) or up{coordd_cluster!=""})
          unless on (coordd_cluster) coordd_can_renew == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No member renews leases.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddunavailable

      - alert: CoorddGrantsBlocked
        expr: max by (coordd_cluster) (coordd_can_grant) == 0 and max by (coordd_cluster) (coordd_can_renew) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Holders keep their leases, but no new leases are granted.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddgrantsblocked

      - alert: CoorddMemberDown
        expr: |
          count by (coordd_cluster) (coordd_voters) < max by (coordd_cluster) (max_over_time(coordd_voters[1d]))
          unless max by (coordd_cluster) (coordd_ephemeral) == 1
          or count by (coordd_cluster) (up{coordd_cluster!=""} == 0)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A member is down or is not scraped.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddmemberdown

      - alert: CoorddMemberNotVoting
        expr: |
          min by (coordd_cluster) (coordd_voters) < clamp_max(count by (coordd_cluster) (coordd_voters), 7)
          unless max by (coordd_cluster) (coordd_ephemeral) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A running member is not a voter.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddmembernotvoting

      - alert: CoorddFallbackMode
        expr: max by (coordd_cluster) (coordd_authority_mode) >= 2
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The cluster has not returned to Raft and depends on the arbiter.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddfallbackmode

      - alert: CoorddTakeover
        expr: max by (coordd_cluster) (increase(coordd_authority_changes_total{reason=~"takeover|unstable|forced"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A takeover happened in the last hour.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddtakeover

      - alert: CoorddPartFailing
        expr: max by (coordd_cluster, kind, name) (max_over_time(coordd_failing_part[2m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }} "{{ $labels.name }}" keeps failing or is slow.
          description: If it is a link that the Raft quorum needs, the cluster stays in fallback mode until it is stable.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddpartfailing

      - alert: CoorddAuthorityRenewalLate
        expr: |
          max by (coordd_cluster) (coordd_window_remaining_seconds)
            < max by (coordd_cluster) (max_over_time(coordd_window_remaining_seconds[1d])) / 2
          and max by (coordd_cluster) (coordd_authority_mode) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The leader renews its authority lease late.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddauthorityrenewallate

      - alert: CoorddArbiterUnreachable
        expr: |
          coordd_arbiter_reachable == 0
          and on (coordd_cluster) (coordd_authority_mode > 0 or coordd_arbiter_errors_total > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A member cannot reach the arbiter.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddarbiterunreachable

      - alert: CoorddArbiterStoreFailed
        expr: coordd_arbiter_store_reachable == 0 and ignoring (store) coordd_arbiter_reachable == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member cannot use one store of the arbiter.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddarbiterstorefailed

      - alert: CoorddRunsPaused
        expr: max by (coordd_cluster) (coordd_runs_paused) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A recovery of the arbiter has paused all runs and restores.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddrunspaused

      # The job alerts ignore a member with an old list of jobs while another has a current one.
      # A job is not overdue while it runs, so this rule looks back over 10 minutes without a success.
      - alert: CoorddJobOverdue
        expr: |
          max_over_time(max by (coordd_cluster, lease) (
            coordd_job_overdue
            unless ignoring (lease) (coordd_jobs_current == 0 and on (coordd_cluster) coordd_jobs_current == 1)
          )[10m:30s]) == 1
          unless time() - max by (coordd_cluster, lease) (coordd_job_last_success_timestamp_seconds) < 600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.lease }} has not completed its scheduled run.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjoboverdue

      - alert: CoorddJobPaused
        expr: |
          max by (coordd_cluster, lease) (
            coordd_job_paused
            unless ignoring (lease) (coordd_jobs_current == 0 and on (coordd_cluster) coordd_jobs_current == 1)
          ) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.lease }} is paused until an operator resumes it.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobpaused

      # These three use only current lists. The metrics already allow for a scheduler's restart, so the
      # delay only skips one scrape, which may precede the first heartbeats after an arbiter outage.
      - alert: CoorddJobNoScheduler
        expr: max by (coordd_cluster, lease) (coordd_job_no_scheduler and ignoring (lease) coordd_jobs_current == 1) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.lease }} has no scheduler at any site.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobnoscheduler

      - alert: CoorddJobSiteLost
        expr: max by (coordd_cluster, lease) (coordd_job_lost_sites and ignoring (lease) coordd_jobs_current == 1) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.lease }} has lost its schedulers at {{ $value }} of its sites.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobsitelost

      - alert: CoorddJobGaveUp
        expr: max by (coordd_cluster, lease) (coordd_job_gave_up and ignoring (lease) coordd_jobs_current == 1) > 0
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.lease }} has used all attempts at a run.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobgaveup

      # The delay lets an edit reach every site.
      - alert: CoorddJobMisconfigured
        expr: |
          max by (coordd_cluster, lease) (
            coordd_job_state{state=~"reload failed|schedulers differ|one site"}
            and ignoring (lease, state) coordd_jobs_current == 1
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.lease }} is not scheduled with the same, current definition at two sites.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobmisconfigured

      - alert: CoorddUnscheduledJobs
        expr: max by (coordd_cluster) (coordd_jobs_unscheduled and coordd_jobs_current == 1) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A scheduler has jobs that it cannot schedule.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddunscheduledjobs

      - alert: CoorddJobIncomplete
        expr: max by (coordd_cluster, lease) (coordd_job_incomplete and ignoring (lease) coordd_jobs_current == 1) > 0
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.lease }} has missed or given up a time in the last 24 hours.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobincomplete

      - alert: CoorddJobFailing
        expr: |
          max by (coordd_cluster, lease) (
            coordd_job_failing
            unless ignoring (lease) (coordd_jobs_current == 0 and on (coordd_cluster) coordd_jobs_current == 1)
          ) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last attempt of job {{ $labels.lease }} failed or was interrupted.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobfailing

      - alert: CoorddJobRunningLong
        expr: |
          max by (coordd_cluster, lease) (
            coordd_job_running_seconds
            unless ignoring (lease) (coordd_jobs_current == 0 and on (coordd_cluster) coordd_jobs_current == 1)
          ) > 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.lease }} has been running for {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobrunninglong

      - alert: CoorddJobsUnknown
        expr: max by (coordd_cluster) (coordd_jobs_current) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No member can read the list of jobs.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddjobsunknown

      - alert: CoorddArbiterSlow
        expr: histogram_quantile(0.99, rate(coordd_arbiter_duration_seconds_bucket[5m])) > 0.4
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Calls to the arbiter are slow.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddarbiterslow

      - alert: CoorddRaftSlow
        expr: |
          histogram_quantile(0.99, rate(coordd_commit_duration_seconds_bucket[5m])) > 0.5
          or histogram_quantile(0.99, rate(coordd_expiry_lag_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Commits or lease expiries are slow.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddraftslow

      - alert: CoorddShardAlmostFull
        expr: max by (coordd_cluster) (coordd_fullest_shard_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A shard is over 80% full.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddshardalmostfull

      - alert: CoorddQuotaAlmostFull
        expr: max by (coordd_cluster) (coordd_fullest_quota_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A quota or the storage for checkpoints or topics is over 80% full.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddquotaalmostfull

      - alert: CoorddLimitReached
        expr: sum by (coordd_cluster) (increase(coordd_acquire_failures_total{reason="exhausted"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Acquires are rejected because a limit was reached.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddlimitreached

      - alert: CoorddShortOfCPU
        expr: avg_over_time(coordd_short_of_cpu[10m]) > 0.25 # the shortage ends whenever the member sheds load
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Other programs take a member's CPU, so a failover may end leases.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddshortofcpu

      - alert: CoorddDataDirUnusable
        expr: coordd_data_dir_usable == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A member cannot open or change the files in its data directory.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coordddatadirunusable

      - alert: CoorddLongTTL
        expr: max by (coordd_cluster) (coordd_ttl_ceiling_seconds) > 60
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Long TTLs would extend a grace period.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddlongttl

      - alert: CoorddNotSynced
        expr: coordd_synced == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member has not caught up with its peers.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddnotsynced

      - alert: CoorddCompactionBlocked
        expr: max by (coordd_cluster) (coordd_compaction_pending_members) > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: A member blocks checkpoint compaction.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddcompactionblocked

      - alert: CoorddInvalidPeerMessages
        expr: increase(coordd_streams_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A peer sends invalid messages.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddinvalidpeermessages

      - alert: CoorddCertificateExpiring
        expr: min by (coordd_cluster, kind, name) (coordd_expiring_certificate_timestamp_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.kind }} {{ $labels.name }} expires soon or has expired.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddcertificateexpiring

      - alert: CoorddPolicyUnhealthy
        expr: coordd_policy_healthy == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member cannot reload its policy or fetch an issuer's keys.
          runbook_url: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md#coorddpolicyunhealthy
