package runstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// maxClaims covers the missed times that a scheduler reports at once, and the failures that follow.
const maxClaims = 3 * runs.MaxRecent

// lastFailure is the content of the register that explains a job's latest failure. Only GetJob needs it, so it is
// not part of the job's register.
type lastFailure struct {
	register
	runs.Failure
}

func (s *Store) loadFailure(ctx context.Context, lease string) (f lastFailure, err error) {
	if err = s.read(ctx, fmt.Sprintf("failure/%x", jobID(lease)), &f.register, &f); f.damaged {
		f.Failure = runs.Failure{}
	}
	return f, err
}

// saveFailure replaces any earlier failure. The zero Failure erases it.
func (s *Store) saveFailure(ctx context.Context, lease string, added runs.Failure) error {
	for {
		f, err := s.loadFailure(ctx, lease)
		if err != nil || f.Failure == added || added.Run.Token != 0 && f.Run.Token > added.Run.Token {
			return err
		}
		f.Failure = added
		if err := f.write(ctx, encode(f)); !errors.Is(err, arbiter.ErrConflict) {
			return err
		}
	}
}

// unprintable matches a terminal's color and cursor sequences, other control characters except tab and newline, and
// format characters such as those that reverse text.
var unprintable = regexp.MustCompile(`\x1b\[[0-?]*[ -/]*[@-~]|[^\P{Cc}\t\n]|\p{Cf}`)

func failureOf(r runs.Run, result runs.Result) runs.Failure {
	tail := strings.ToValidUTF8(result.Output[max(len(result.Output)-runs.MaxOutput, 0):], "?")
	return runs.Failure{
		Run: ended(r), Reason: truncate(result.Reason, runs.MaxReason), Output: unprintable.ReplaceAllString(tail, ""),
	}
}

// claim says which scheduler reports a failure.
type claim struct {
	Key   string `json:"k"`
	Token uint64 `json:"t,string"`
	By    string `json:"by"` // empty for a silent claim
}

// addClaim reports whether added is the first claim for its failure, or a repeat of the one that notifies.
func (j *job) addClaim(added claim) bool {
	i := slices.IndexFunc(j.Claims, func(c claim) bool { return c.Key == added.Key && c.Token == added.Token })
	if i < 0 {
		j.Claims = head(slices.Insert(j.Claims, 0, added), maxClaims)
		return true
	}

	j.Claims[i].By = cmp.Or(j.Claims[i].By, added.By)
	return added.By != "" && j.Claims[i] == added
}

// ClaimFailure implements runs.Backend.
func (s *Store) ClaimFailure(ctx context.Context, c runs.Claim) (won bool, _ error) {
	if err := cmp.Or(leases.ValidateAcquirable(c.Name), runs.ValidateKey(c.Key)); err != nil {
		return false, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	added := claim{Key: c.Key, Token: uint64(c.Token), By: c.ID.String()}
	if c.Silent {
		added.By = ""
	}

	_, err := s.changeJob(ctx, c.Name, func(j *job) { won = j.addClaim(added) })
	if err != nil || !won {
		return false, err
	}

	if at := runs.ScheduledTime(c.Key); !at.IsZero() && s.cfg.Rules.On(rules.IncompleteStays) {
		_ = s.updateList(ctx, listChange{lease: c.Name, incomplete: at, ifListed: true})
	}
	return true, nil
}
