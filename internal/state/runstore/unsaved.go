package runstore

import (
	"cmp"
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// A run that restores a checkpoint must find any key that completed without saving it. The summary may be trimmed,
// evicted or damaged, so the job's mark lists those keys too. Their records decide whether they are still unsaved.
// If the mark has dropped a key or was damaged, a restore reads all records until that key has expired or is listed.

const (
	// maxUnsaved limits the checkpoints in that list. Before a restore, their records are read at once.
	maxUnsaved = listWorkers
	// repairTimeout limits a step that corrects the summary or the mark, and that a start does not depend on.
	repairTimeout = time.Second
)

// markUnsaved makes r its checkpoint's entry in the mark, if r left its state unsaved.
func (s *Store) markUnsaved(ctx context.Context, lease string, r runs.Run) error {
	if !r.Unsaved() {
		return nil
	}
	return s.changeMark(ctx, lease, func(m *jobMark) { m.addUnsaved(r) })
}

func (m *jobMark) addUnsaved(r runs.Run) {
	same := func(old record) bool { return old.Checkpoint == r.Checkpoint }
	if i := slices.IndexFunc(m.Unsaved, same); i < 0 || m.Unsaved[i].Token <= uint64(r.Token) {
		others := slices.DeleteFunc(slices.Clone(m.Unsaved), same)
		if len(others) >= maxUnsaved {
			others, m.UnsavedDropped = others[1:], max(m.UnsavedDropped, others[0].Finished)
		}
		m.Unsaved = append(others, recordOf(r))
	}
}

// repairEarlier finishes the writes of an earlier key whose holder died after the record of its result. Once h has
// started, the summary would permanently show that run as interrupted, or drop it without an entry in the mark.
func (s *Store) repairEarlier(ctx context.Context, h runs.Holder, j *job, mark jobMark) {
	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	if last := j.latestAttempt(); last.Attempt > 0 && last.Finished == 0 && last.Key != h.Key &&
		last.Token < uint64(h.Token) {
		if r, _ := s.reload(ctx, h.Name, last.run()); !r.FinishedAt.IsZero() {
			_ = s.summarize(ctx, h.Name, r, (*job).add)
		}
	}
	r := j.unsaved()
	if !slices.ContainsFunc(mark.Unsaved, func(marked record) bool { return marked.Token >= uint64(r.Token) }) {
		_ = s.markUnsaved(ctx, h.Name, r)
	}
}

// loadRecent returns a job's latest runs, and those that left their state unsaved. If the caller may restore a
// checkpoint, it fails until a loss of the records is accepted.
func (s *Store) loadRecent(ctx context.Context, req runs.ListRequest, mayRestore bool) ([]runs.Run, error) {
	j, mark, err := s.loadJob(ctx, req.Lease)
	if err != nil {
		return nil, err
	}
	var loss errgroup.Group // it follows a read, as in Start, but need not delay the others
	if mayRestore {
		loss.Go(func() error { _, err := s.checkLoss(ctx, req.Key); return err })
	}
	// A holder may have died between the record of its result and the other two writes.
	isSettled := func(r record) bool { return r.Finished != 0 || r.Key == req.Key }
	copies := append(slices.DeleteFunc(slices.Clone(j.Recent), isSettled), mark.Unsaved...)
	recorded, err := s.loadRecords(ctx, req.Lease, copies)
	if err == nil && mayRestore && s.now().Sub(toTime(mark.UnsavedDropped)) < s.cfg.Retention {
		var unsaved []runs.Run
		unsaved, err = s.findUnsaved(ctx, req.Lease, mark)
		recorded = append(recorded, unsaved...)
	}
	all := j.runs()
	for _, r := range recorded {
		if r.Outcome == runs.Completed {
			all = append(slices.DeleteFunc(all, func(old runs.Run) bool { return old.Key == r.Key }), r)
		}
	}
	if err := cmp.Or(loss.Wait(), err); err != nil || !mayRestore {
		return all, err
	}
	if slices.ContainsFunc(mark.Unsaved, func(r record) bool { return !hasCompleted(recorded, r.Key) }) {
		if mark, err = s.loadMark(ctx, req.Lease); err != nil { // the records may have shown a rollback
			return nil, err
		}
	}
	return all, s.checkRollback(ctx, runs.Holder{Ref: leases.Ref{Name: req.Lease}, Key: req.Key}, mark)
}

// findUnsaved reads all of a job's records, and returns those with unsaved state. It skips damaged buckets. If they
// fit into the mark, it stores them there, so that the next restore need not read them all.
func (s *Store) findUnsaved(ctx context.Context, lease string, mark storedMark) ([]runs.Run, error) {
	if err := s.enterList(ctx, s.runLists, arbiterqueue.Urgent); err != nil {
		return nil, err
	}
	all, damage, err := s.loadAll(ctx, lease)
	if s.runLists.Leave(); err != nil {
		return nil, err
	}
	all, mark.UnsavedDropped = slices.DeleteFunc(all, func(r runs.Run) bool { return !r.Unsaved() }), 0
	for _, r := range all {
		mark.addUnsaved(r)
	}
	if mark.UnsavedDropped == 0 && damage == nil {
		ctx, cancel := context.WithTimeout(ctx, repairTimeout)
		defer cancel()
		_ = mark.write(ctx, encode(mark.jobMark)) // it fails if the mark has changed since before the reads
	}
	return all, nil
}

func hasCompleted(all []runs.Run, key string) bool {
	return slices.ContainsFunc(all, func(r runs.Run) bool { return r.Key == key && r.Outcome == runs.Completed })
}

// loadRecords returns the current record of each copy. A damaged or missing bucket blocks only its own keys, so the
// copy stands in for it.
func (s *Store) loadRecords(ctx context.Context, lease string, copies []record) ([]runs.Run, error) {
	recorded := make([]runs.Run, len(copies))
	return recorded, forEach(ctx, len(copies), func(ctx context.Context, i int) error {
		b, err := s.load(ctx, lease, bucketOf(copies[i].Key))
		if recorded[i] = b.get(copies[i].Key); b.damaged || err == nil && !b.exists() {
			recorded[i], err = copies[i].run(), nil
		}
		return err
	})
}
