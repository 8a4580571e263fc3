# The HTTP route of each call. Lease names may contain / and :, so they never appear in paths.
type: google.api.Service
config_version: 3
http:
  rules:
    - {selector: coordd.v1.Coordd.Acquire, post: /v1/acquire, body: "*"}
    - {selector: coordd.v1.Coordd.Withdraw, post: /v1/withdraw, body: "*"}
    - {selector: coordd.v1.Coordd.Renew, post: /v1/renew, body: "*"}
    - {selector: coordd.v1.Coordd.Reclaim, post: /v1/reclaim, body: "*"}
    - {selector: coordd.v1.Coordd.Release, post: /v1/release, body: "*"}
    - {selector: coordd.v1.Coordd.Transfer, post: /v1/transfer, body: "*"}
    - {selector: coordd.v1.Coordd.Get, get: /v1/lease}
    - {selector: coordd.v1.Coordd.List, get: /v1/leases}
    - {selector: coordd.v1.Coordd.Queue, get: /v1/queue}
    - {selector: coordd.v1.Coordd.Check, get: /v1/check}
    - {selector: coordd.v1.Coordd.Watch, get: /v1/watch}
    - {selector: coordd.v1.Coordd.Status, get: /v1/status}
    - {selector: coordd.v1.Checkpoints.PutCheckpoint, post: /v1/checkpoint/put, body: "*"}
    - {selector: coordd.v1.Checkpoints.GetCheckpoint, get: /v1/checkpoint}
    - {selector: coordd.v1.Checkpoints.ListCheckpoints, get: /v1/checkpoints}
    - {selector: coordd.v1.Checkpoints.WatchCheckpoints, get: /v1/checkpoints/watch}
    - {selector: coordd.v1.Checkpoints.ResolveCheckpoint, post: /v1/checkpoint/resolve, body: "*"}
    - {selector: coordd.v1.Topics.Publish, post: /v1/publish, body: "*"}
    - {selector: coordd.v1.Topics.Subscribe, get: /v1/subscribe}
    - {selector: coordd.v1.Topics.ListTopics, get: /v1/topics}
    - {selector: coordd.v1.Runs.StartRun, post: /v1/run/start, body: "*"}
    - {selector: coordd.v1.Runs.FinishRun, post: /v1/run/finish, body: "*"}
    - {selector: coordd.v1.Runs.ListRuns, get: /v1/runs}
    - {selector: coordd.v1.Runs.ClearRun, post: /v1/run/clear, body: "*"}
    - {selector: coordd.v1.Runs.ScheduleJob, post: /v1/job/schedule, body: "*"}
    - {selector: coordd.v1.Runs.ListJobs, get: /v1/jobs}
    - {selector: coordd.v1.Runs.RemoveJob, post: /v1/job/remove, body: "*"}
    - {selector: coordd.v1.Runs.ResumeJob, post: /v1/job/resume, body: "*"}
    - {selector: coordd.v1.Runs.GetJob, get: /v1/job}
    - {selector: coordd.v1.Runs.PauseJob, post: /v1/job/pause, body: "*"}
    - {selector: coordd.v1.Runs.TriggerJob, post: /v1/job/trigger, body: "*"}
    - {selector: coordd.v1.Runs.CancelJob, post: /v1/job/cancel, body: "*"}
