package runs

import (
	"context"
	"crypto/rand"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
)

const (
	// MaxTriggers is the maximum number of triggers that are queued for one job.
	MaxTriggers = 1000
	// MaxTriggerID is the maximum length of a trigger's ID in bytes.
	MaxTriggerID = 40
	// MaxOutput is the number of bytes that are kept from the end of a failed attempt's output.
	MaxOutput = 4 << 10
)

// Controls are the calls of an operator. A call for an unknown job fails with leases.ErrInvalid, unless it reports
// that in another way.
type Controls interface {
	// GetJob describes one job.
	GetJob(ctx context.Context, lease string) (JobDetails, error)
	// Pause keeps a job from starting at any site for d, or until Resume if d is 0. Scheduled times in the pause
	// are Skipped, and other keys wait. A running attempt continues. A second call replaces the end and the reason.
	Pause(ctx context.Context, lease string, d time.Duration, reason string) (Pause, error)
	// Resume ends the pause of a job, or that of all jobs if lease is empty. It returns that pause, which is zero
	// if there was none. With a lease, it fails with leases.ErrInvalid while all jobs are paused. If a job has
	// a manual pause and one for a fault, Resume ends only the first, and fails with ErrPaused.
	Resume(ctx context.Context, lease string) (Pause, error)
	// Trigger queues keys for the job's schedulers, and returns them. It fails with leases.ErrInvalid if there is no
	// live scheduler, and with ErrPaused. It is idempotent if the request has an ID.
	Trigger(ctx context.Context, r TriggerRequest) ([]Trigger, error)
	// Cancel empties the queue of triggers. It also records the key that is running, or else the latest that awaits a
	// retry, as Canceled, and breaks its lease. An attempt that succeeds before it stops still completes the key.
	Cancel(ctx context.Context, lease string) (Cancellation, error)
	// Clear lets a key run again, and returns its record as it was before. It fails with
	// leases.ErrInvalid if there is none, and with leases.ErrHeld while its attempt is running.
	Clear(ctx context.Context, lease, key string) (Run, error)
	// RemoveJob forgets a job's schedule, and removes it from the list until it runs again. Its completed keys
	// stay completed. With a site, it only stops expecting a scheduler there. If that leaves one site, the job is
	// declared to have one, until a second schedules it. It reports whether the job was listed, or the site expected.
	RemoveJob(ctx context.Context, lease, site string) (bool, error)
}

// TriggerRequest asks for an extra run, or for scheduled times.
type TriggerRequest struct {
	Lease string
	// ID identifies the request across retries. It is a valid key of at most MaxTriggerID bytes. An extra run has the
	// key ManualPrefix + ID. The default is NewTriggerID().
	ID string
	// From and To select the scheduled times between them, inclusive. Both are zero for an extra run.
	From, To time.Time
	// Site, if set, is the only site that may run the keys. It must have a live scheduler, and the keys are dropped
	// if it loses all.
	Site string
}

// NewTriggerID returns a unique ID that starts with the current time.
func NewTriggerID() string {
	return time.Now().UTC().Format("20060102T150405Z-") + strings.ToLower(rand.Text()[:6])
}

// Validate returns a *leases.InvalidError for the first invalid field.
func (r TriggerRequest) Validate() error {
	switch {
	case r.ID != "" && (len(r.ID) > MaxTriggerID || ValidateKey(r.ID) != nil):
		return leases.Invalidf("id", r.ID, "up to %d printable ASCII characters", MaxTriggerID)
	case r.From.IsZero() != r.To.IsZero() || r.To.Before(r.From):
		return leases.Invalidf("range", ScheduledKey(r.From)+" to "+ScheduledKey(r.To), "two times in order")
	}
	return leases.ValidateName(r.Lease)
}

// Trigger is a key that an operator has asked to run. Unless the key is completed, it gets a new series of attempts.
type Trigger struct {
	ID   string    `json:"id"` // of the request
	Key  string    `json:"key"`
	At   time.Time `json:"at"`             // when the request was accepted
	Site string    `json:"site,omitempty"` // see TriggerRequest
}

// Done reports whether the attempts for t have ended, given its key's record.
func (t Trigger) Done(r Run) bool {
	if r.Outcome == Completed || r.Outcome == Evicted {
		return true
	}

	return r.Trigger == t.ID && (r.GaveUp() || r.Outcome == Canceled || r.Outcome == Cleared)
}

// Cancellation is the effect of Controls.Cancel. It is zero if there was nothing to cancel.
type Cancellation struct {
	Run      Run  `json:"run,omitzero"`
	Stopping bool `json:"stopping"` // the attempt was running, and stops at its next renewal
	Triggers int  `json:"triggers"` // how many were removed from the queue
}

// JobDetails describes a job in full.
type JobDetails struct {
	Job
	Next        []time.Time `json:"next,omitempty"`     // the next three scheduled times
	Triggers    []Trigger   `json:"triggers,omitempty"` // in the order in which they run
	LastFailure Failure     `json:"last_failure,omitzero"`
}

// Failure describes an attempt that failed or was interrupted. Its text is valid UTF-8, and has no control
// characters except for tabs and newlines in Output.
type Failure struct {
	Run    Run    `json:"run"`
	Reason string `json:"reason,omitempty"`
	Output string `json:"output,omitempty"` // empty unless the job keeps it
}

// JobControl is an operator's request to change a job. Its JSON encoding is part of the journal.
type JobControl struct {
	Action  string `json:"action"`            // pause, resume, trigger, cancel, clear or remove
	Job     string `json:"job"`               // empty for the resumption of all jobs
	Detail  string `json:"detail,omitempty"`  // such as a reason or keys
	Subject string `json:"subject,omitempty"` // empty without TLS
	Remote  string `json:"remote"`            // the caller's address
	Failed  bool   `json:"failed,omitempty"`  // the call failed, but may have taken effect
}
