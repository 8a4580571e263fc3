package runstore

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file helps to tell people about a job's failures. It stores the reason and the output of the
// latest one, and it chooses the scheduler that sends a notification. Nothing here decides whether
// a key runs. Both are kept in registers of the arbiter, which members replace by compare-and-swap.

// lastFailure is the content of the register that explains a job's latest failure. It can be large,
// and only GetJob needs it, so it is not part of the job's register, which every start reads.
type lastFailure struct {
	register
	runs.Failure // zero if there is none
}

// loadFailure returns a damaged register as one without a failure.
func (s *Store) loadFailure(ctx context.Context, lease string) (lastFailure, error) {
	var last lastFailure
	err := s.read(ctx, fmt.Sprintf("failure/%x", jobID(lease)), &last.register, &last)
	if last.damaged {
		last.Failure = runs.Failure{}
	}
	return last, err
}

// saveFailure replaces a job's failure, unless the stored one is that of a later holder.
func (s *Store) saveFailure(ctx context.Context, lease string, failure runs.Failure) error {
	erase := failure == runs.Failure{}

	for {
		last, err := s.loadFailure(ctx, lease)
		if err != nil {
			return err
		}

		outdated := !erase && last.Run.Token > failure.Run.Token
		if outdated || last.Failure == failure {
			return nil
		}

		last.Failure = failure
		if err := last.write(ctx, encode(last)); !isConflict(err) {
			return err
		}
	}
}

// eraseFailure forgets a job's failure, whichever holder has stored it.
func (s *Store) eraseFailure(ctx context.Context, lease string) error {
	return s.saveFailure(ctx, lease, runs.Failure{})
}

// unprintable matches a terminal's color and cursor sequences, other control characters except tab
// and newline, and format characters such as those that reverse text.
var unprintable = regexp.MustCompile(`\x1b\[[0-?]*[ -/]*[@-~]|[^\P{Cc}\t\n]|\p{Cf}`)

// failureOf returns the explanation of a result, with text that is safe to print in a terminal.
func failureOf(run runs.Run, result runs.Result) runs.Failure {
	tail := result.Output[max(len(result.Output)-runs.MaxOutput, 0):]
	tail = strings.ToValidUTF8(tail, "?")

	return runs.Failure{
		Run:    ended(run),
		Reason: truncate(result.Reason, runs.MaxReason),
		Output: unprintable.ReplaceAllString(tail, ""),
	}
}

// maxClaims covers the missed times that a scheduler reports at once, and the failures that follow.
const maxClaims = 3 * runs.MaxRecent

// claim says which scheduler reports a key that was given up or missed. The scheduler at every site
// notices such a key, so each one writes a claim into the job's register, and only the first wins.
//
// A scheduler that sends no notifications makes a silent claim. That does not keep a later scheduler
// from winning too, or nobody would be notified.
type claim struct {
	Key   string `json:"k"`
	Token uint64 `json:"t,string"` // of the key's last attempt, or 0 for a missed time
	By    string `json:"by"`       // the ID of the scheduler that notifies; empty for a silent claim
}

func (c claim) isSilent() bool { return c.By == "" }

// addClaim records a claim, and reports whether it wins. The scheduler that notifies also wins with
// a repeat of its claim, because the first response may have been lost.
func (j *job) addClaim(added claim) bool {
	i := slices.IndexFunc(j.Claims, func(c claim) bool { return c.Key == added.Key && c.Token == added.Token })
	if i < 0 {
		j.Claims = head(slices.Insert(j.Claims, 0, added), maxClaims)
		return true
	}

	if added.isSilent() {
		return false
	}
	if j.Claims[i].isSilent() {
		j.Claims[i].By = added.By
	}
	return j.Claims[i].By == added.By
}

// ClaimFailure implements runs.Backend.
func (s *Store) ClaimFailure(ctx context.Context, req runs.Claim) (bool, error) {
	if err := leases.ValidateAcquirable(req.Name); err != nil {
		return false, err
	}
	if err := runs.ValidateKey(req.Key); err != nil {
		return false, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	added := claim{Key: req.Key, Token: uint64(req.Token)}
	if !req.Silent {
		added.By = req.ID.String()
	}

	var won bool
	_, err := s.changeJob(ctx, req.Name, func(j *job) { won = j.addClaim(added) })
	if err != nil {
		return false, err
	}
	if !won {
		return false, nil
	}

	// Note the time in the list of jobs, so that the job needs attention even if later runs succeed.
	// Rules.On is always true outside tests.
	at := runs.ScheduledTime(req.Key)
	if !at.IsZero() && s.cfg.Rules.On(rules.IncompleteStays) {
		_ = s.updateList(ctx, listChange{lease: req.Name, incomplete: at, ifListed: true})
	}
	return true, nil
}
