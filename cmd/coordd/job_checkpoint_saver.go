package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

const (
	// saveEvery is the least time between two saves, and saveAgain after one that failed.
	saveEvery = 100 * time.Millisecond
	saveAgain = time.Second
	// saveTimeout bounds a save while the command runs, so that a newer state gets its turn.
	saveTimeout = 5 * time.Second
	// calmWithin is how long a directory may change all the time without a word.
	calmWithin = 10 * time.Second
	// anyTimeout bounds the read of what there is, once a complete one has failed.
	anyTimeout = 3 * time.Second
)

// saver restores a directory, and saves it in the checkpoint of the lease. It belongs to
// one goroutine at a time: its own from begin to end. A nil one does nothing.
type saver struct {
	job   *job
	dir   *savedir.Dir
	clock clock.Clock
	to    interface {
		Put(ctx context.Context, data []byte) error
	}

	saved  []byte          // what is saved, and confirmed; nil: not known, or nothing
	read   savedir.Listing // of which it is known that it is saved
	seen   savedir.Listing // what the directory showed last,
	seenAt clock.Instant   // and since when

	told    trouble       // that goes on
	changes clock.Instant // since when there was no moment to read; 0: there was one

	cancel context.CancelFunc
	ended  chan struct{}
}

// trouble is what keeps a directory from being saved.
type trouble int

const (
	none     trouble = iota
	changing         // it has not stood still
	unfit            // what is in it cannot be saved
	unsaved          // no node has taken it
)

// putError is why no node has taken a value.
type putError struct{ error }

func (e *putError) Unwrap() error { return e.error }

func (s *saver) lock(ctx context.Context) error {
	ctx, cancel := giveUp(ctx, s.job.dir.wait, "--restore-wait")
	defer cancel()
	return s.dir.Lock(ctx)
}

// restore reads the checkpoint and makes the directory what it has. Nothing is changed
// before all of that is known to be in order.
func (s *saver) restore(ctx context.Context, c *client.Client, token tokens.Token) error {
	saved, err := s.open(ctx, c, token)
	if err != nil {
		return err
	}
	view, files := saved.View(), savedir.Files{}
	s.to = saved
	if view.Winner != nil && !view.Winner.Value.Deleted {
		s.saved = view.Winner.Value.Data
		if files, err = savedir.Decode(s.saved); err != nil {
			return &exit{exitInternal, fmt.Errorf("version %v of checkpoint %q is not a folder that this release can restore: %w", view.Winner.Dot, s.job.dir.key, err)}
		}
	}
	if n := len(view.Others); n > 0 {
		s.job.say("run %s: %d other states of %s are in conflict with the one that is restored: coordd checkpoint get %s --name %s tells which", s.job.name, n, s.job.dir.path, s.job.name, s.job.dir.key)
	}
	if view.Winner == nil || !saved.Complete() { // what was saved may be lost, and this its last copy
		if err := s.dir.RecordSaved(nil); err != nil {
			return err
		}
	}
	kept, err := s.dir.Restore(ctx, files, token.String())
	if kept != "" {
		s.job.say("run %s: what was in %s and never saved, or is saved no longer, is in %s now", s.job.name, s.job.dir.path, kept)
	}
	if _, odd := errors.AsType[*savedir.EntryError](err); odd {
		return &exit{exitUsage, err}
	}
	return err
}

// open reads the checkpoint, completely unless what there is will do.
func (s *saver) open(ctx context.Context, c *client.Client, token tokens.Token) (*client.Checkpoint, error) {
	f := s.job.dir
	opts := []client.CheckpointOption{client.WithKey(string(f.key)), client.WithConfirmation(f.confirm.confirmation())}
	whole, cancel := giveUp(ctx, f.wait, "--restore-wait")
	defer cancel()
	saved, err := c.CheckpointOf(whole, s.job.name, token, opts...)
	switch {
	case err == nil || ctx.Err() != nil || !again(err):
		return saved, err
	case f.restore.value != restoreAny:
		return nil, fmt.Errorf("%w; --restore any takes what there is", err)
	}
	some, cancel := atMost(ctx, anyTimeout)
	defer cancel()
	saved, incomplete := c.CheckpointOf(some, s.job.name, token, append(opts, client.WithAnyRead())...)
	if incomplete != nil { // no node has told anything
		return nil, err
	}
	s.job.say("run %s: %s is restored from what there is, which may be older than what was saved last: %s", s.job.name, f.path, oneLine(err))
	return saved, nil
}

// begin saves the directory over and over, until end.
func (s *saver) begin() {
	if s == nil {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	s.cancel, s.ended = cancel, make(chan struct{})
	go func() {
		defer close(s.ended)
		for pause := saveEvery; sleep(ctx, pause); {
			err := s.once(ctx)
			if ctx.Err() != nil || errors.Is(err, checkpoints.ErrStale) { // the lease is gone
				return
			}
			pause = saveEvery
			if s.complain(err) == unsaved {
				pause = saveAgain
			}
		}
	}()
}

func (s *saver) once(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, saveTimeout, fmt.Errorf("not within %v", saveTimeout))
	defer cancel()
	return s.save(ctx)
}

// end ends what begin has begun. A save that is under way is given up.
func (s *saver) end() {
	if s != nil {
		s.cancel()
		<-s.ended
	}
}

func (s *saver) close() {
	if s != nil {
		s.dir.Close()
	}
}

// save saves the directory, unless it is saved already. Errors: those of savedir, and a
// *putError.
func (s *saver) save(ctx context.Context) error {
	look, err := s.dir.List()
	if err != nil {
		return err
	}
	now := s.clock.Now()
	if !look.Equal(s.seen) {
		s.seen, s.seenAt = look, now
	}
	if s.saved != nil && look.Equal(s.read) {
		return nil
	}
	var settled savedir.Listing
	if now.Sub(s.seenAt) >= saveEvery {
		settled = s.seen
	}
	files, read, err := s.dir.Read(settled)
	if err != nil {
		return err
	}
	data, err := files.Encode()
	if err != nil {
		return err
	}
	if s.saved == nil || !bytes.Equal(data, s.saved) {
		if err := s.to.Put(ctx, data); err != nil {
			s.saved = nil // it may have got somewhere
			return &putError{err}
		}
		_ = s.dir.RecordSaved(files) // or more than is needed will be kept at the next restore
	}
	s.saved, s.read = data, read
	return nil
}

// complain says, once as long as it goes on, what keeps the directory from being saved.
func (s *saver) complain(err error) trouble {
	now := s.clock.Now()
	is := troubleOf(err)
	switch {
	case is == none:
		if s.told != none {
			s.job.note("run %s: %s is saved again", s.job.name, s.job.dir.path)
		}
		s.told, s.changes = none, 0
		return is
	case is != changing:
		s.changes = 0
	case s.changes == 0:
		s.changes = now
		return is
	case now.Sub(s.changes) < calmWithin:
		return is
	default:
		err = fmt.Errorf("it has not stood still for a moment in %v: files should be written aside, as NAME.tmp, and renamed", calmWithin)
	}
	if s.told != is {
		s.told = is
		s.job.say("run %s: %s is not saved: %s", s.job.name, s.job.dir.path, oneLine(err))
	}
	return is
}

func troubleOf(err error) trouble {
	_, refused := errors.AsType[*putError](err)
	switch {
	case err == nil:
		return none
	case errors.Is(err, savedir.ErrChanging):
		return changing
	case refused:
		return unsaved
	}
	return unfit
}

// last saves the directory once nobody writes to it any more. It tries until ctx ends,
// unless that would not help.
func (s *saver) last(ctx context.Context) error {
	s.read = savedir.Listing{} // attributes do not show every write: not those through a mapping
	for said := error(nil); ; {
		err := s.save(ctx)
		if said == nil || err == nil || ctx.Err() == nil { // else it was cut short
			said = err
		}
		if is := troubleOf(err); is == none || is == unfit || is == unsaved && !again(err) || !sleep(ctx, saveEvery) {
			return said
		}
	}
}
