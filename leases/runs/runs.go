package runs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

const (
	// MaxKey is the maximum length of a key in bytes.
	MaxKey = 128
	// ManualPrefix starts the key of an extra run of a scheduled job. Such a job refuses any other key
	// that is not one of its times.
	ManualPrefix = "manual-"
	// MaxPage is the maximum number of runs in a page.
	MaxPage = 5000
	// DefaultRetention is the least time for which a record is kept after its last change, unless it is Evicted.
	DefaultRetention = 90 * 24 * time.Hour
	// MaxReason is the number of bytes that are kept of the reason for a pause.
	MaxReason = 400
)

// ErrNotRetried means that an earlier attempt did not complete and the caller allows no more, or that the key
// is Skipped or Canceled.
var ErrNotRetried = errors.New("not retried")

// ErrPaused means that no key of a job, or of any job, starts until its Pause ends.
var ErrPaused = errors.New("paused")

// Pause says why no key may start. The zero value means that keys may start.
type Pause struct {
	Lease  string    `json:"lease,omitempty"` // empty if a recovery of the arbiter has paused all jobs
	Reason string    `json:"reason"`
	Since  time.Time `json:"since,omitzero"`
	Manual bool      `json:"manual,omitempty"` // an operator asked for it; otherwise a fault needs one
	Until  time.Time `json:"until,omitzero"`   // when a manual pause ends by itself
}

// Err returns an error that describes p and matches ErrPaused, or nil if p is zero.
func (p Pause) Err() error {
	switch {
	case p.Reason == "":
		return nil
	case p.Manual:
		return errs.Errorf(ErrPaused, "job %q is paused: %s; run coordd job resume %[1]q", p.Lease, p.Reason)
	case p.Lease == "":
		return errs.Errorf(ErrPaused, "all jobs are paused: %s; see coordd job resume --help", p.Reason)
	}
	return errs.Errorf(ErrPaused, "job %q is paused: %s; see coordd job resume --help", p.Lease, p.Reason)
}

// Outcome is the state of an attempt. The values are part of the stored format.
type Outcome string

// Outcomes.
const (
	Started     Outcome = "started"     // it has reported no result, and may still be running
	Interrupted Outcome = "interrupted" // it was stopped, or lost its lease; the work may have been done
	Failed      Outcome = "failed"
	Completed   Outcome = "completed"
	Cleared     Outcome = "cleared"  // an operator has allowed the key to run again
	Missed      Outcome = "missed"   // a scheduled time that has no attempt; it is never stored
	Skipped     Outcome = "skipped"  // like Missed, but in a manual pause
	Canceled    Outcome = "canceled" // an operator has ended the key's attempts; the work may be partly done
	Evicted     Outcome = "evicted"  // an old time of a frequent job, which may have run; it starts only after a clear
)

// Final reports whether a key with this outcome starts again only if an operator asks for that.
func (o Outcome) Final() bool { return o == Completed || o == Skipped || o == Canceled }

// Result is how an attempt's work ended.
type Result struct {
	Failed   bool
	ExitCode uint8 // of a failed command; otherwise 0
	// Pause, if set, pauses the job for this reason before the result is recorded. Use it if the next key must not
	// start from the state that this one left.
	Pause string
	// Interrupted says that the work was stopped. Only Reason and Output are stored, and the attempt has no result.
	// With Failed, the work itself was the cause, as in a crash or at its time limit. The outcome is then
	// Interrupted, but counts as a failure.
	Interrupted bool
	// Abandoned, which needs Failed, says that the work never began. The attempt counts towards no limit.
	Abandoned bool
	// Reason and Output explain a failure or an interruption to anyone who may read the job. The first MaxReason and
	// the last MaxOutput bytes are kept.
	Reason, Output string
}

// StartOptions are the conditions of a start.
type StartOptions struct {
	MaxAttempts uint32 // for the key, at all sites; 0 means no limit
	Trigger     string // the ID of the job's first Trigger, if the start is for that
	// MaxFailures limits the attempts that count as failures; 0 means no limit. With a limit, a key that any caller
	// has given up does not start, and a retry after a failure needs AfterFailure.
	MaxFailures uint32
	// AfterFailure is the token of the failed attempt to retry. A caller that was waiting for the lease thus learns
	// of a new failure, and can delay its retry.
	AfterFailure tokens.Token
}

// Run is the latest attempt for a key. Its times are from the members' clocks. A missed run has only
// its key, and its scheduled time as StartedAt.
type Run struct {
	Key        string       `json:"key"`
	Outcome    Outcome      `json:"outcome"`
	Token      tokens.Token `json:"token"`
	Owner      leases.Owner `json:"owner"`
	Attempt    uint32       `json:"attempt"`            // from 1; a clear or a trigger restarts it
	Previous   Outcome      `json:"previous,omitempty"` // Failed or Interrupted for a retry
	StartedAt  time.Time    `json:"started_at"`
	FinishedAt time.Time    `json:"finished_at,omitzero"` // or when it was cleared
	ExitCode   uint8        `json:"exit_code,omitempty"`
	// Dropped is set for a missed time that a recent change of the schedule left out.
	Dropped bool   `json:"dropped,omitempty"`
	Last    bool   `json:"last,omitempty"`    // the attempt has reached a limit of StartOptions
	Trigger string `json:"trigger,omitempty"` // the ID of the latest Trigger that started the key

	Failures    uint32 `json:"failures,omitempty"`     // how many of the attempts count as failures
	MaxFailures uint32 `json:"max_failures,omitempty"` // from StartOptions, until the attempt has a result
	Abandoned   bool   `json:"abandoned,omitempty"`    // it failed before its work began
}

// CountsAsFailure reports whether the attempt's own work ended it: that failed, crashed or reached its time limit.
func (r Run) CountsAsFailure() bool {
	return r.Outcome == Failed && !r.Abandoned || r.Outcome == Interrupted && !r.FinishedAt.IsZero()
}

// GaveUp reports whether the key has used all of its attempts without success.
func (r Run) GaveUp() bool { return r.Last && (r.Outcome == Failed || r.Outcome == Interrupted) }

// String describes r, as in `key "2026-12-25" was completed at ... by bill on host7 (token 7)`.
func (r Run) String() string {
	what := "was " + string(r.Outcome)
	at := r.FinishedAt
	switch r.Outcome {
	case Skipped:
		return fmt.Sprintf("key %q was due while the job was paused", r.Key)
	case Evicted:
		return fmt.Sprintf("key %q is too old to have a record, and may have run", r.Key)
	case Missed, Cleared, Canceled:
		return fmt.Sprintf("key %q %s", r.Key, what)
	case Failed:
		what = "failed"
	case Started, Interrupted:
		what = "has no result from the attempt started"
		at = r.StartedAt
	}
	return fmt.Sprintf("key %q %s at %s by %v with token %v", r.Key, what, at.UTC().Format(time.RFC3339),
		r.Owner, r.Token)
}

// Holder identifies a key and the holder of its job's lease.
type Holder struct {
	leases.Ref
	Proof leases.Proof
	Key   string
}

// Validate returns a *leases.InvalidError for the first invalid field.
func (h Holder) Validate() error {
	if err := h.Ref.Validate(); err != nil {
		return err
	}
	return ValidateKey(h.Key)
}

// ValidateKey returns a *leases.InvalidError unless key is 1 to MaxKey bytes of printable ASCII. It
// may not start or end with a space, which would make two keys look the same.
func ValidateKey(key string) error {
	if key == "" || len(key) > MaxKey || key != strings.TrimSpace(key) ||
		strings.ContainsFunc(key, func(r rune) bool { return r < ' ' || r > '~' }) {
		return leases.Invalidf("key", fmt.Sprintf("%.40s", key),
			"1 to %d printable ASCII characters without outer spaces, such as 2026-12-25", MaxKey)
	}
	return nil
}

// ListRequest selects the runs of one job.
type ListRequest struct {
	Lease string
	Key   string // if set, only this key
	After string // Next of the previous page
	// Limit is from 1 to MaxPage. A first page of up to MaxRecent runs comes from a cache, which may lag after a
	// crash. Any other page reads all of the job's records, which can take seconds.
	Limit int
}

// Validate returns a *leases.InvalidError for the first invalid field.
func (r ListRequest) Validate() error {
	if r.Limit < 1 || r.Limit > MaxPage {
		return leases.Invalidf("limit", r.Limit, "from 1 to %d", MaxPage)
	}
	if err := ValidateKey(r.Key); r.Key != "" && err != nil {
		return err
	}
	return leases.ValidateName(r.Lease)
}

// Page is a list of runs, with the latest start first.
type Page struct {
	Runs []Run  `json:"runs"`
	Next string `json:"next,omitempty"` // empty on the last page
	// Pause is that of all jobs, or else that of this one.
	Pause Pause `json:"pause,omitzero"`
}

// JobList is a list of jobs, sorted by name.
type JobList struct {
	Jobs  []Job
	Pause Pause // of all jobs
	// Unscheduled needs attention. A client gets that of its own schedulers. If it may read all names and gives no
	// prefix, it gets that of all.
	Unscheduled []Unscheduled
}

// ApplyPause returns j with the pause of all jobs in place of its own, if all are paused. Call it
// before Job.State or Job.Problems to have those reflect that pause.
func (l JobList) ApplyPause(j Job) Job {
	j.Pause = cmp.Or(l.Pause, j.Pause)
	return j
}

// ScheduleRequest gives a job its schedule. If that is new to the job, the other fields decide its first time.
type ScheduleRequest struct {
	Lease    string
	Schedule *Schedule
	// Waited is how long ago the caller was started, so that an outage does not cost it a time.
	Waited time.Duration
	// Continuous is set by a caller that waits for each time and sends heartbeats, such as coordd cron. Others run the
	// time that is due.
	Continuous bool
	Site       string // of the caller, if it has one
}

// Claim asks for the right to report that a key was given up or missed.
type Claim struct {
	leases.Ref // with the token of the key's last attempt, or 0
	Key        string
	ID         leases.ID // random, and the same in a retry
	Silent     bool      // the caller sends no notification, so a later claim that does still counts as the first
}

// Backend stores the records. It is safe for concurrent use. All calls fail with leases.ErrInvalid if
// the cluster has no arbiter, and with leases.ErrUnavailable if that is unreachable.
type Backend interface {
	Controls
	// Start records a new attempt, unless the key's outcome is Final, or the options rule that out.
	// It returns the key's run and whether the caller may do the work. It is idempotent. It
	// fails with leases.ErrNotHeld unless the token holds the lease, and with ErrPaused.
	Start(ctx context.Context, h Holder, o StartOptions) (r Run, started bool, err error)
	// Finish records the result of an attempt, even if the lease has ended. It is idempotent. It fails
	// with leases.ErrNotHeld if a later attempt has started or the key was cleared.
	Finish(ctx context.Context, h Holder, attempt uint32, result Result) (Run, error)
	// List returns a page of a job's runs, including missed times unless it selects one key.
	List(ctx context.Context, r ListRequest) (Page, error)
	// SetSchedule records a job's schedule, so that missed times are reported, and returns the job. A
	// scheduler calls it before each run. It is idempotent. The result lacks Sites.
	SetSchedule(ctx context.Context, r ScheduleRequest) (Job, error)
	// Jobs returns the jobs whose names start with prefix.
	Jobs(ctx context.Context, prefix string) (JobList, error)
	// Heartbeat lists the caller as a live scheduler. It returns a number for each job, and omits zeros. If that
	// changes, the job may have a new Trigger, which SetSchedule returns.
	Heartbeat(ctx context.Context, h Heartbeat) (map[string]uint32, error)
	// ClaimFailure reports whether this is the first claim for a failure, so that only one site sends a
	// notification. A scheduled time also becomes Job.Incomplete. It is idempotent.
	ClaimFailure(ctx context.Context, c Claim) (bool, error)
}
