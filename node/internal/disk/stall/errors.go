package stall

import (
	"errors"
	"fmt"
	"time"
)

var (
	// ErrStalled means that a write exceeded the time limit and may still complete.
	ErrStalled = errors.New("disk stalled")
	// ErrFailed means that a write failed, leaving the disk in an unknown state.
	ErrFailed = errors.New("disk write failed")
	// ErrUnreadable means that Raft cannot start from the stored data.
	ErrUnreadable = errors.New("log cannot be read")
	// ErrClosed means that the watchdog was closed.
	ErrClosed = errors.New("log store is closed")
)

// WriteError describes a fatal write. It matches ErrFailed if Cause is set, or else ErrStalled.
type WriteError struct {
	Write string        // such as "storing log entries 5 to 9"
	Limit time.Duration // how long a write may take
	Cause error         // the store's error, or nil after a timeout
}

func (e *WriteError) Error() string {
	if e.Cause != nil {
		return fmt.Sprintf("%v: %s: %v; check the data directory's disk and free space, then restart the node",
			ErrFailed, e.Write, e.Cause)
	}
	return fmt.Sprintf("%v: %s took longer than %v; check the data directory's disk, then restart the node",
		ErrStalled, e.Write, e.Limit)
}

// Is matches ErrStalled or ErrFailed.
func (e *WriteError) Is(target error) bool {
	if e.Cause != nil {
		return target == ErrFailed
	}
	return target == ErrStalled
}

// Unwrap returns the cause.
func (e *WriteError) Unwrap() error { return e.Cause }

// write describes a write to either store. The zero value affects no entry.
type write struct {
	verb        string
	key         string // of the stable store
	first, last uint64 // entries of the log store, from 1
}

func (w write) String() string {
	if w.key != "" {
		return w.verb + " " + w.key
	}
	if w.first == w.last {
		return fmt.Sprintf("%s log entry %d", w.verb, w.first)
	}
	return fmt.Sprintf("%s log entries %d to %d", w.verb, w.first, w.last)
}

// affects reports whether the write may have changed the log entry at index.
func (w write) affects(index uint64) bool { return w.first <= index && index <= w.last }
