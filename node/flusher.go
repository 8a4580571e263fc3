package node

import (
	"context"
	"sync"

	"github.com/coordd/coordd/node/internal/savefile"
	"github.com/coordd/coordd/node/internal/stall"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// flusher writes checkpoints through to the data folder. What changes while some of it is
// being written is written next, all at once (group commit). Whoever is about to say of a
// change that it is stored, to a member or to a client, waits until that was written: a
// member that said more than its disk knows would, after its end, lose what was confirmed,
// and bring back what all others have deleted and forgotten.
//
// The file is written without any lock. A write that fails, or hangs for stallTime, ends
// the node: nobody knows then what is on the disk.
type flusher struct {
	state func(checkpoints.Key) checkpoints.State // of the store; called within lock
	lock  func(func())                            // links.quietly
	die   func(error)                             // must not block
	file  saveFile                                // nil: all is in memory, and nobody waits; set before the node's loops begin
	using sync.Mutex                              // held while file is written, and once it is closed
	wake  chan struct{}                           // holds an element where next is not nil

	// For tests: before stands before the file, and early shows what breaks: nobody waits.
	before func(saveFile) saveFile
	early  bool

	// The links' mu guards what follows, as it does the store.
	owner   string // server id of this node
	next    *flush // that collects changes; nil: there are none
	writing *flush // that is being written; nil: none is
}

// saveFile is the file of a data folder: *savefile.File.
type saveFile interface {
	// Write writes records durably, or fails. A zero State removes a key; an empty owner
	// leaves the one of before.
	Write(owner string, records []savefile.Record) error
	// Close hangs as long as a write does.
	Close() error
}

// flush is changes that are written together.
type flush struct {
	keys map[checkpoints.Key]struct{}
	done chan struct{} // closed when they are on the disk
}

func newFlusher(die func(error)) *flusher {
	return &flusher{die: die, wake: make(chan struct{}, 1)}
}

const (
	// stallTime is how long one write may take. Who waits for a confirmation has given up by then.
	stallTime = confirmTime
	// flushBytes is about how much is written at once, in bytes: of a member that has come
	// all of the store is new.
	flushBytes = 4 << 20
)

// mount begins to write to a file, before the node's loops begin.
func (f *flusher) mount(file saveFile) {
	if f.before != nil {
		file = f.before(file)
	}
	f.file = file
}

// changed notes that a key's state is not what is on the disk. It is called within lock.
func (f *flusher) changed(k checkpoints.Key) {
	if f.file != nil {
		f.collect().keys[k] = struct{}{}
	}
}

// own notes under which server id the node goes on. It is called within lock.
func (f *flusher) own(id string) {
	if f.owner != id {
		f.owner = id
		if f.file != nil {
			f.collect()
		}
	}
}

// collect returns the flush that is written next.
func (f *flusher) collect() *flush {
	if f.next == nil {
		f.next = &flush{keys: map[checkpoints.Key]struct{}{}, done: make(chan struct{})}
		f.wake <- struct{}{} // has room: who takes it takes next too
	}
	return f.next
}

// stored returns what is closed once all changes so far are on the disk; nil: they are.
// It is called within lock.
func (f *flusher) stored() <-chan struct{} {
	switch {
	case f.early:
	case f.next != nil:
		return f.next.done
	case f.writing != nil:
		return f.writing.done
	}
	return nil
}

// storedKey is stored of one key alone.
func (f *flusher) storedKey(k checkpoints.Key) <-chan struct{} {
	if f.early {
		return nil
	}
	for _, some := range []*flush{f.next, f.writing} {
		if some != nil {
			if _, is := some.keys[k]; is {
				return some.done
			}
		}
	}
	return nil
}

// run writes until ctx ends.
func (f *flusher) run(ctx context.Context) {
	for {
		select {
		case <-f.wake:
		case <-ctx.Done():
			return
		}
		if err := f.flush(); err != nil {
			f.die(err)
			return
		}
	}
}

// flush writes what has changed by now. The owner goes last: until then the disk tells that
// something of another one may be there.
func (f *flusher) flush() error {
	owner, records := f.begin()
	for n := portion(records); n < len(records); n = portion(records) {
		if err := f.write("", records[:n]); err != nil {
			return err
		}
		records = records[n:]
	}
	if err := f.write(owner, records); err != nil {
		return err
	}
	f.lock(func() {
		close(f.writing.done)
		f.writing = nil
	})
	return nil
}

// begin takes what there is to be written.
func (f *flusher) begin() (owner string, records []savefile.Record) {
	f.lock(func() {
		f.writing, f.next = f.next, nil
		for k := range f.writing.keys {
			records = append(records, savefile.Record{Key: k, State: f.state(k)})
		}
		owner = f.owner
	})
	return owner, records
}

// portion is how many of the first records are written at once.
func portion(records []savefile.Record) (n int) {
	for size := 0; n < len(records) && size < flushBytes; n++ {
		for _, v := range records[n].State.Versions {
			size += len(v.Value.Data)
		}
		size += 100 // key and context, about
	}
	return n
}

// write returns within stallTime, also where the disk hangs. Its error ends the node.
func (f *flusher) write(owner string, records []savefile.Record) error {
	done := make(chan error, 1)
	go func() {
		f.using.Lock()
		err := f.file.Write(owner, records)
		f.using.Unlock()
		done <- err
	}()
	landed, err := stall.Await(done, stallTime)
	if landed && err == nil {
		return nil
	}
	return &stall.WriteError{Write: "writing checkpoints", Limit: stallTime, Cause: err}
}

// close gives the file back, once run has ended. One with a write that hangs is left alone:
// closing it would hang too.
func (f *flusher) close() error {
	if f.file == nil || !f.using.TryLock() {
		return nil
	}
	return f.file.Close()
}
