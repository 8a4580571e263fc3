package runstore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
)

// jobMark is the content of the register that shows that a job has existed, even after it has left the list (O8).
// The register is empty until the job has a schedule.
type jobMark struct {
	scheduleState
	Removed bool `json:"removed,omitempty"`
	// LostBefore is set after a rollback of the job's registers (O9). A recovery in this epoch or a later one
	// replaces that loss with its own.
	LostBefore uint32 `json:"lost_before,omitempty"`
	// LostUntil is the cutoff of the job's last accepted loss, in Unix milliseconds (O10). Cleared lists the
	// keys, with spaces between them, that an operator has cleared since the cutoff ClearedAfter.
	LostUntil    int64  `json:"lost_until,omitempty"`
	Cleared      string `json:"cleared,omitempty"`
	ClearedAfter int64  `json:"cleared_after,omitempty"`
	// ClearedRuns has the keys that were cleared last. Without it, a delayed result would look like one whose start
	// was lost (O11), and a delayed write of the summary like a run whose record was lost (O7). An older member drops it.
	ClearedRuns []clearedRun `json:"cleared_runs,omitempty"`
	// Unsaved has the latest run that did not save each checkpoint. If an older member drops it, the summary remains.
	Unsaved []record `json:"unsaved,omitempty"`
	// UnsavedDropped is the end of the latest run that may be missing from that list, in Unix milliseconds.
	UnsavedDropped int64 `json:"unsaved_dropped,omitempty"`
}

// storedMark is a jobMark as it was read.
type storedMark struct {
	jobMark
	register
}

func (s *Store) markKey(lease string) string {
	return fmt.Sprintf("%s/created/jobs/%x", s.cfg.Cluster, jobID(lease))
}

// markStarted creates a job's mark, and reports whether it was missing.
func (s *Store) markStarted(ctx context.Context, lease string) (first bool, _ error) {
	store, err := s.cfg.Arbiter()
	if err != nil {
		return false, err
	}
	scope := s.cfg.Floors()
	if first, err = createMark(ctx, store, s.markKey(lease)); first {
		scope.Raise(s.markKey(lease), 1)
	}
	return first, err
}

// loadMark reads a job's mark. A damaged mark exists and has no schedule. One that has lost a write may have
// recorded a rollback, so loadMark records that again.
func (s *Store) loadMark(ctx context.Context, lease string) (storedMark, error) {
	for {
		r, err := s.read(ctx, s.markKey(lease))
		m := storedMark{register: r}
		if r.damaged || len(r.Data) > 0 && json.Unmarshal(r.Data, &m.jobMark) != nil {
			m.UnsavedDropped = s.now().UnixMilli()
		}
		if err != nil || !r.rolledBack() {
			return m, err
		}
		if err := s.checkScope(ctx, r); err != nil {
			return m, err
		}
		m.LostBefore, m.UnsavedDropped = r.scope.Recovery+1, s.now().UnixMilli()
		if err := r.write(ctx, encode(m.jobMark)); err != nil && !errors.Is(err, arbiter.ErrConflict) {
			return m, unreachable(err)
		}
	}
}

// changeMark applies an idempotent change to a job's mark.
func (s *Store) changeMark(ctx context.Context, lease string, change func(*jobMark)) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for {
		old, err := s.loadMark(ctx, lease)
		if err != nil {
			return err
		}
		next := old.jobMark
		if change(&next); reflect.DeepEqual(next, old.jobMark) {
			return nil
		}
		switch err := old.write(ctx, encode(next)); {
		case err == nil:
			return nil
		case !errors.Is(err, arbiter.ErrConflict):
			return unreachable(err)
		}
	}
}

// loadJob returns a job's summary without cleared runs, and its mark. If the list has lost the job's schedule,
// loadJob restores the summary from the mark and the records (O8).
func (s *Store) loadJob(ctx context.Context, lease string) (j job, mark storedMark, err error) {
	var shard jobShard
	var reads errgroup.Group // slow stores leave a start little time
	reads.Go(func() (err error) {
		shard, err = s.loadShard(ctx, shardOf(lease))
		return err
	})
	reads.Go(func() (err error) {
		mark, err = s.loadMark(ctx, lease)
		return err
	})
	if err = reads.Wait(); err != nil {
		return j, mark, err
	}
	j = *cmp.Or(shard.Jobs[lease], &job{})
	if mark.Schedule != "" && j.Schedule+j.Removed == "" {
		if j, err = s.rebuildJob(ctx, lease, mark, nil); err == nil {
			mark, err = s.loadMark(ctx, lease) // the records may have shown a rollback
		}
	}
	j.Recent = slices.DeleteFunc(slices.Clone(j.Recent), func(r record) bool { return mark.hasCleared(r.run()) })
	return j, mark, err
}
