package statesync

import (
	"context"
	"sync"

	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/node/internal/disk/stall"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// flusher writes checkpoints and topics to disk with group commit. A change must be on disk before
// it is acknowledged to a client or peer. Otherwise a crash could lose confirmed writes, or resurrect
// checkpoints that all other members have deleted and compacted.
//
// Writes do not hold linkSet.mu. A write that fails or exceeds stallTimeout stops the node, because
// the state of the disk is then unknown.
type flusher struct {
	state  func(checkpoints.Key) checkpoints.State // called within lock
	topic  func(name string) []topicsync.Entry     // takes unsaved entries; called within lock
	lock   func(func())                            // runs a function with linkSet.mu held
	fail   func(error)                             // must not block
	file   File                                    // nil in memory-only mode; set before run starts
	fileMu sync.Mutex                              // held during a write, and forever after close
	wake   chan struct{}                           // holds an element while next is not nil

	// See Syncer.SetTestHooks.
	wrapFile func(File) File
	ackEarly bool

	// linkSet.mu guards the fields below.
	owner   string      // this node's server ID
	next    *flushBatch // the batch being collected, or nil
	writing *flushBatch // the batch being written, or nil
}

// File stores checkpoints and topics durably. *savefile.File implements it.
type File interface {
	// Write stores records. A zero State deletes a key. An empty owner keeps the previous owner.
	Write(owner string, records []savefile.Record, entries ...topicsync.Entry) error
	// Close blocks while a write is in progress.
	Close() error
}

type flushBatch struct {
	keys   map[checkpoints.Key]struct{}
	topics map[string]struct{}
	done   chan struct{} // closed when the batch is on disk
}

func newFlusher(fail func(error)) *flusher {
	return &flusher{fail: fail, wake: make(chan struct{}, 1)}
}

const (
	// stallTimeout limits one write. Callers have stopped waiting for confirmation by then.
	stallTimeout = confirmTimeout
	// flushBytes is the approximate size limit of one write. A new member writes the whole store.
	flushBytes = 4 << 20
)

// setFile must be called before run.
func (f *flusher) setFile(file File) {
	if f.wrapFile != nil {
		file = f.wrapFile(file)
	}
	f.file = file
}

// changed marks a key as dirty. It must be called within lock.
func (f *flusher) changed(k checkpoints.Key) {
	if f.file != nil {
		f.nextBatch().keys[k] = struct{}{}
	}
}

// topicChanged marks a topic as dirty. It must be called within lock.
func (f *flusher) topicChanged(name string) {
	if f.file != nil {
		f.nextBatch().topics[name] = struct{}{}
	}
}

// setOwner records the node's server ID. It must be called within lock.
func (f *flusher) setOwner(id string) {
	if f.owner != id {
		f.owner = id
		if f.file != nil {
			f.nextBatch()
		}
	}
}

func (f *flusher) nextBatch() *flushBatch {
	if f.next == nil {
		f.next = &flushBatch{
			keys: map[checkpoints.Key]struct{}{}, topics: map[string]struct{}{}, done: make(chan struct{}),
		}
		f.wake <- struct{}{} // never blocks: the receiver also takes next
	}
	return f.next
}

// stored returns a channel that is closed once all changes so far are on disk, or nil if they
// already are. It must be called within lock.
func (f *flusher) stored() <-chan struct{} {
	switch {
	case f.ackEarly:
	case f.next != nil:
		return f.next.done
	case f.writing != nil:
		return f.writing.done
	}
	return nil
}

// storedKey is like stored for a single key.
func (f *flusher) storedKey(k checkpoints.Key) <-chan struct{} {
	if f.ackEarly {
		return nil
	}
	for _, batch := range []*flushBatch{f.next, f.writing} {
		if batch != nil {
			if _, ok := batch.keys[k]; ok {
				return batch.done
			}
		}
	}
	return nil
}

func (f *flusher) run(ctx context.Context) {
	for {
		select {
		case <-f.wake:
		case <-ctx.Done():
			return
		}
		if err := f.flush(); err != nil {
			f.fail(err)
			return
		}
	}
}

// flush writes the pending batch. The owner is written last, so that after a crash the file still
// shows that it may hold the previous owner's records.
func (f *flusher) flush() error {
	owner, records, entries := f.takeBatch()
	for n := entryChunkLen(entries); n < len(entries); n = entryChunkLen(entries) {
		if err := f.write("", nil, entries[:n]...); err != nil {
			return err
		}
		entries = entries[n:]
	}

	for n := chunkLen(records); n < len(records); n = chunkLen(records) {
		if err := f.write("", records[:n]); err != nil {
			return err
		}
		records = records[n:]
	}
	if err := f.write(owner, records, entries...); err != nil {
		return err
	}

	f.lock(func() {
		close(f.writing.done)
		f.writing = nil
	})
	return nil
}

func (f *flusher) takeBatch() (owner string, records []savefile.Record, entries []topicsync.Entry) {
	f.lock(func() {
		f.writing = f.next
		f.next = nil
		for k := range f.writing.keys {
			records = append(records, savefile.Record{Key: k, State: f.state(k)})
		}
		for name := range f.writing.topics {
			entries = append(entries, f.topic(name)...)
		}
		owner = f.owner
	})
	return owner, records, entries
}

// chunkLen returns how many leading records go into one write.
func chunkLen(records []savefile.Record) (n int) {
	for size := 0; n < len(records) && size < flushBytes; n++ {
		for _, v := range records[n].State.Versions {
			size += len(v.Value.Data)
		}
		size += 100 // estimate for the key and causal context
	}
	return n
}

// entryChunkLen is like chunkLen for topics.
func entryChunkLen(entries []topicsync.Entry) (n int) {
	for size := 0; n < len(entries) && size < flushBytes; n++ {
		if m := entries[n].Message; m != nil {
			size += len(m.Payload)
		}
		size += 100
	}
	return n
}

// write returns within stallTimeout even if the disk hangs. Its error is fatal.
func (f *flusher) write(owner string, records []savefile.Record, entries ...topicsync.Entry) error {
	done := make(chan error, 1)
	go func() {
		f.fileMu.Lock()
		err := f.file.Write(owner, records, entries...)
		f.fileMu.Unlock()
		done <- err
	}()
	completed, err := stall.Await(done, stallTimeout)
	if completed && err == nil {
		return nil
	}
	return &stall.WriteError{Write: "writing checkpoints", Limit: stallTimeout, Cause: err}
}

// close closes the file after run has returned, unless a hung write would block it.
func (f *flusher) close() error {
	if f.file == nil || !f.fileMu.TryLock() {
		return nil
	}
	return f.file.Close()
}
