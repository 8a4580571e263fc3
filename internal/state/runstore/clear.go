package runstore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// Clear implements runs.Backend.
func (s *Store) Clear(ctx context.Context, lease, key string) (cleared runs.Run, err error) {
	if err := cmp.Or(leases.ValidateName(lease), runs.ValidateKey(key)); err != nil {
		return cleared, err
	}
	ctx, cancel := beginRequest(ctx)
	defer cancel()
	var begun bool
	_, err = s.update(ctx, lease, key, func(r runs.Run) (runs.Run, error) {
		attempts, err := s.attemptsToClear(ctx, lease, key, r)
		if err != nil {
			return r, err
		}
		switch lost, err := s.clearLostTime(ctx, lease, key); {
		case err != nil:
			return r, err
		case len(attempts) > 0:
			cleared, begun = ended(attempts[0]), true
			return runs.Run{}, s.forget(ctx, lease, attempts)
		case lost:
			cleared = runs.Run{Key: key, Outcome: runs.Missed, StartedAt: runs.ScheduledTime(key)}
			return r, nil
		}
		return r, errs.Errorf(leases.ErrInvalid,
			"no run of %q is recorded for key %q; coordd runs list shows the keys", lease, key)
	})
	if begun && errors.Is(err, leases.ErrUnavailable) {
		err = unknownOutcome("the key may be partly cleared", err)
	}
	return cleared, err
}

// attemptsToClear returns a key's record r, its later run in the summary, and their copies under other keys. It fails
// if the key is still running.
func (s *Store) attemptsToClear(ctx context.Context, lease, key string, r runs.Run) (all []runs.Run, _ error) {
	shard, err := s.loadShard(ctx, shardOf(lease))
	if err != nil {
		return nil, err
	}
	j := cmp.Or(shard.Jobs[lease], &job{})
	if r.Attempt > 0 {
		all = append(all, r)
	}
	if listed := j.get(key); listed.Token > r.Token { // the record has lost a write, or is a copy
		all = append(all, listed)
	}
	var copies []runs.Run
	for _, own := range all {
		if err := s.checkEnded(ctx, lease, own); err != nil {
			return nil, err
		}
		found, err := s.findCopies(ctx, lease, j, own)
		if err != nil {
			return nil, err
		}
		copies = append(copies, found...)
	}
	return append(all, copies...), nil
}

// findCopies returns the runs in the summary j that are the attempt r under another key.
func (s *Store) findCopies(ctx context.Context, lease string, j *job, r runs.Run) (copies []runs.Run, err error) {
	for _, other := range j.runs() {
		if other.Key == r.Key || attemptID(other) != attemptID(r) {
			continue
		}
		if other.FinishedAt.IsZero() { // its result may have reached only the record
			if other, err = s.reload(ctx, lease, other); err != nil {
				return nil, err
			}
		}
		if j.isCopy(r, other) {
			copies = append(copies, other)
		}
	}
	return copies, nil
}

// isCopy reports whether doneBeforeSchedule may have stored one of two runs with the same attemptID for the other.
func (j *job) isCopy(a, b runs.Run) bool {
	return a.Outcome == runs.Completed && b.Outcome == runs.Completed && a.FinishedAt.Equal(b.FinishedAt) &&
		!strings.HasPrefix(a.Key, runs.ManualPrefix) && !strings.HasPrefix(b.Key, runs.ManualPrefix) &&
		j.hasTime(runs.ScheduledTime(a.Key)) != j.hasTime(runs.ScheduledTime(b.Key))
}

// checkEnded fails if r is still running.
func (s *Store) checkEnded(ctx context.Context, lease string, r runs.Run) error {
	if r.Outcome != runs.Started {
		return nil
	}
	if state, err := s.state(ctx, lease); err != nil || !state.HeldWith(r.Token) {
		return err
	}
	return errs.Errorf(leases.ErrHeld, "%v: key %q is still running on %v; stop it first",
		leases.ErrHeld, r.Key, r.Owner)
}

// forget precedes the deletion of a record, which a start or a result could otherwise restore. The mark goes first,
// because the summary may have the only copy of an attempt for a retry to find.
func (s *Store) forget(ctx context.Context, lease string, attempts []runs.Run) error {
	err := s.changeMark(ctx, lease, func(m *jobMark) {
		if !s.rules.On(rules.MarkCleared) {
			return
		}
		for _, r := range attempts {
			m.addCleared(r)
		}
	})
	if err != nil {
		return err
	}
	_, err = s.changeJob(ctx, lease, func(j *job) {
		for _, r := range slices.Backward(attempts) { // the summary names only the last one
			j.forget(r)
		}
	})
	return err
}

// clearedRun is the last cleared attempt of a key.
type clearedRun struct {
	KeyID   string `json:"k"`
	Token   uint64 `json:"t,string"`
	Attempt uint32 `json:"n"`
}

// maxClearedRuns limits the size of a job's mark, which every start reads.
const maxClearedRuns = 64

// keyID is a short stand-in for a key.
func keyID(key string) string {
	sum := sha256.Sum256([]byte(key))
	return hex.EncodeToString(sum[:8])
}

// cleared returns a key's entry, which is zero if there is none.
func (m *jobMark) cleared(key string) clearedRun {
	id := keyID(key)
	if i := slices.IndexFunc(m.ClearedRuns, func(c clearedRun) bool { return c.KeyID == id }); i >= 0 {
		return m.ClearedRuns[i]
	}
	return clearedRun{}
}

// hasCleared reports whether r, or a later attempt of its key, was cleared.
func (m *jobMark) hasCleared(r runs.Run) bool {
	c := m.cleared(r.Key)
	return cmp.Or(cmp.Compare(uint64(r.Token), c.Token), cmp.Compare(r.Attempt, c.Attempt)) <= 0
}

func (m *jobMark) addCleared(r runs.Run) {
	if m.hasCleared(r) {
		return
	}
	added := clearedRun{KeyID: keyID(r.Key), Token: uint64(r.Token), Attempt: r.Attempt}
	others := slices.DeleteFunc(slices.Clone(m.ClearedRuns), func(c clearedRun) bool { return c.KeyID == added.KeyID })
	m.ClearedRuns = append(others[max(0, len(others)+1-maxClearedRuns):], added)
}
