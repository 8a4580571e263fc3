package runstore

import (
	"context"
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// A run that restores a checkpoint must find any key that completed without saving it. The summary may be trimmed,
// evicted or damaged, so the job's mark lists those keys too. Their records decide whether they are still unsaved.

// maxUnsaved limits the checkpoints in that list. Each costs a read before a restore.
const maxUnsaved = 8

// markUnsaved makes r its checkpoint's entry in the mark, if r left its state unsaved.
func (s *Store) markUnsaved(ctx context.Context, lease string, r runs.Run) error {
	if !r.Unsaved() {
		return nil
	}
	same := func(old record) bool { return old.Checkpoint == r.Checkpoint }
	return s.changeMark(ctx, lease, func(m *jobMark) {
		if i := slices.IndexFunc(m.Unsaved, same); i < 0 || m.Unsaved[i].Token <= uint64(r.Token) {
			others := slices.DeleteFunc(slices.Clone(m.Unsaved), same)
			m.Unsaved = append(others[max(len(others)+1-maxUnsaved, 0):], recordOf(r))
		}
	})
}

// loadRecent returns a job's latest runs, and those that left their state unsaved.
func (s *Store) loadRecent(ctx context.Context, req runs.ListRequest) ([]runs.Run, error) {
	j, mark, err := s.loadJob(ctx, req.Lease)
	if err == nil && req.Key == runs.NoKey { // no start follows that would notice the loss
		err = s.checkRollback(ctx, runs.Holder{Ref: leases.Ref{Name: req.Lease}, Key: req.Key}, mark)
	}
	if err != nil {
		return nil, err
	}
	// A holder may have died between the record of its result and the other two writes.
	isSettled := func(r record) bool { return r.Finished != 0 || r.Key == req.Key }
	copies := append(slices.DeleteFunc(slices.Clone(j.Recent), isSettled), mark.Unsaved...)
	recorded := make([]runs.Run, len(copies))
	err = forEach(ctx, len(copies), func(ctx context.Context, i int) error {
		b, err := s.load(ctx, req.Lease, bucketOf(copies[i].Key))
		if recorded[i] = b.get(copies[i].Key); b.damaged { // it blocks only its own keys
			recorded[i], err = copies[i].run(), nil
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
