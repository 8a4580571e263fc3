package runstore

import (
	"context"
	"slices"

	"github.com/coordd/coordd/leases/runs"
)

// A run that restores a checkpoint must find any key that completed without saving it. The summary is written after
// the record, and may be trimmed, evicted or damaged. So the job's mark lists those keys too, and is written first.

// maxUnsaved limits the checkpoints in that list. Each costs a read before a restore.
const maxUnsaved = 8

// unsavedRun is the latest run that did not save a checkpoint. Its record decides whether that is still so.
type unsavedRun struct {
	record
	Checkpoint string `json:"c,omitempty"`
}

// markUnsaved precedes the record of r's result. It ignores errors, because a key without a result would run again.
func (s *Store) markUnsaved(ctx context.Context, lease string, r runs.Run, checkpoint string) {
	added := unsavedRun{recordOf(r), checkpoint}
	same := func(u unsavedRun) bool { return u.Checkpoint == checkpoint }
	_ = s.changeMark(ctx, lease, func(m *jobMark) {
		if i := slices.IndexFunc(m.Unsaved, same); i >= 0 {
			if old := m.Unsaved[i]; old.Token > added.Token || old.Token == added.Token && old.Key == added.Key {
				return
			}
		}
		others := slices.DeleteFunc(slices.Clone(m.Unsaved), same)
		m.Unsaved = append(others[max(len(others)+1-maxUnsaved, 0):], added)
	})
}

// loadRecent returns a job's latest runs, and those that left their state unsaved.
func (s *Store) loadRecent(ctx context.Context, lease string) ([]runs.Run, error) {
	j, mark, err := s.loadJob(ctx, lease)
	if err != nil {
		return nil, err
	}
	s.checkRunning(ctx, lease, &j)
	recorded := make([]runs.Run, len(mark.Unsaved))
	err = forEach(ctx, len(recorded), func(ctx context.Context, i int) error {
		u := mark.Unsaved[i]
		b, err := s.load(ctx, lease, bucketOf(u.Key))
		if recorded[i] = b.get(u.Key); b.damaged { // it blocks only its own keys
			recorded[i], err = u.run(), nil
		}
		if uint64(recorded[i].Token) == u.Token {
			recorded[i].Checkpoint = u.Checkpoint
		}
		return err
	})
	all := j.runs()
	for _, r := range recorded {
		if r.Outcome == runs.Completed {
			all = append(slices.DeleteFunc(all, func(old runs.Run) bool { return old.Key == r.Key }), r)
		}
	}
	return all, err
}
