// Package runs defines the records that let a job run once per key, such as a billing date. Use
// client.RunOnce to run such a job. See docs/guides/once.md.
package runs

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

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
	// DefaultRetention is the least time for which a record is kept after its last change.
	DefaultRetention = 90 * 24 * time.Hour
	// ExitUnsaved is the exit code of a completed run whose final state was not saved. The key does not run again,
	// but the job's next run may restore older state.
	ExitUnsaved = 74
)

// ErrNotRetried means that an earlier attempt did not complete, and the caller does not allow a retry.
var ErrNotRetried = errors.New("not retried")

// ErrRecordsLost means that run records were deleted, or that the arbiter was recovered from a loss
// that may include them. No affected key starts until an operator runs
// coordd arbiter accept-lost-runs.
var ErrRecordsLost = errors.New("run records may have been lost")

// Outcome is the state of an attempt. The values are part of the stored format.
type Outcome string

// Outcomes.
const (
	Started     Outcome = "started"     // it has reported no result, and may still be running
	Interrupted Outcome = "interrupted" // it lost its lease without a result; the work may have been done
	Failed      Outcome = "failed"
	Completed   Outcome = "completed"
	Missed      Outcome = "missed" // a scheduled time that has no attempt; it is never stored
)

// Result is how an attempt's work ended.
type Result struct {
	Failed   bool
	ExitCode uint8 // of a failed command; otherwise 0 or ExitUnsaved
	// Checkpoint names the checkpoint that was not saved, with ExitUnsaved. If it is empty, that may be any.
	Checkpoint string
}

// Run is the latest attempt for a key. Its times are from the members' clocks. A missed run has only
// its key, and its scheduled time as StartedAt.
type Run struct {
	Key        string       `json:"key"`
	Outcome    Outcome      `json:"outcome"`
	Token      tokens.Token `json:"token"`
	Owner      leases.Owner `json:"owner"`
	Attempt    uint32       `json:"attempt"`            // from 1; after a clear, one token does not reuse a number
	Previous   Outcome      `json:"previous,omitempty"` // Failed or Interrupted for a retry
	StartedAt  time.Time    `json:"started_at"`
	FinishedAt time.Time    `json:"finished_at,omitzero"`
	ExitCode   uint8        `json:"exit_code,omitempty"`
	Checkpoint string       `json:"checkpoint,omitempty"` // see Result
}

// Unsaved reports whether r was completed without a save of its final state.
func (r Run) Unsaved() bool { return r.Outcome == Completed && r.ExitCode == ExitUnsaved }

// String describes r, as in `key "2026-12-25" was completed at ... by bill on host7 (token 7)`.
func (r Run) String() string {
	what, at := "was "+string(r.Outcome), r.FinishedAt
	switch r.Outcome {
	case Missed:
		return fmt.Sprintf("key %q was missed", r.Key)
	case Failed:
		what = "failed"
	case Started, Interrupted:
		what, at = "has no result from the attempt started", r.StartedAt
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

// NoKey is the key of a ListRequest for only the recent runs. With an empty key, it would read every record.
const NoKey = "(none)"

// ListRequest selects the runs of one job.
type ListRequest struct {
	Lease string
	Key   string // if set, only this key
	After string // Next of the previous page
	Limit int    // 1 to MaxPage
	// Recent adds the job's latest runs and those with unsaved state to that of Key, for a few more reads of the
	// arbiter. After a rollback of the job's records, it fails with ErrRecordsLost unless Key is completed. Older
	// members ignore it.
	Recent bool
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
}

// Backend stores the records. It is safe for concurrent use. All calls fail with leases.ErrInvalid if
// the cluster has no arbiter, and with leases.ErrUnavailable if that is unreachable.
type Backend interface {
	// Start records a new attempt, unless the key is completed, or noRetry is set and it has any earlier
	// attempt. It returns the key's run and whether the caller may do the work. It is idempotent. It
	// fails with leases.ErrNotHeld unless the token holds the lease, and with ErrRecordsLost.
	Start(ctx context.Context, h Holder, noRetry bool) (r Run, started bool, err error)
	// Finish records the result of an attempt, even if the lease has ended. It is idempotent. It fails
	// with leases.ErrNotHeld if a later attempt has started or the key was cleared. A later success
	// replaces a result of ExitUnsaved.
	Finish(ctx context.Context, h Holder, attempt uint32, result Result) (Run, error)
	// List returns a page of a job's runs, including missed times unless it selects one key.
	List(ctx context.Context, r ListRequest) (Page, error)
	// Clear deletes and returns a key's record, so that the key can run again. It fails with
	// leases.ErrInvalid if there is none, and with leases.ErrHeld while its attempt is running.
	Clear(ctx context.Context, lease, key string) (Run, error)
	// SetSchedule records a job's schedule, so that missed times are reported, and returns the job. A
	// scheduler calls it before each run. It is idempotent.
	SetSchedule(ctx context.Context, lease string, s *Schedule) (Job, error)
	// Jobs returns the jobs whose names start with prefix, sorted by name.
	Jobs(ctx context.Context, prefix string) ([]Job, error)
	// RemoveJob removes a job from the list, until it runs again. Its completed keys stay completed. It
	// reports whether the job was listed.
	RemoveJob(ctx context.Context, lease string) (bool, error)
}
