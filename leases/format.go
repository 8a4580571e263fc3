package leases

import (
	"errors"
	"fmt"
)

// FirstRelease is the first release that reads what this one writes. It
// belongs to the versions, OpVersion and TableVersion, and changes with them.
const FirstRelease = "0.1.0"

var (
	// ErrUnreadable: a later release wrote this. See *UnreadableError.
	ErrUnreadable = errors.New("written by a later release")
	// ErrCorrupt: the bytes are not what any release writes.
	ErrCorrupt = errors.New("corrupt")
)

// UnreadableError says which release can read what this one cannot. It matches
// ErrUnreadable.
type UnreadableError struct {
	Format     string // what was to be read, such as "log entry"
	Version    uint32 // its version; 0: it has none of its own
	MaxVersion uint32 // the greatest version that this release reads; 0: not said
	Since      string // the first release that reads it; empty: not known
}

func (e *UnreadableError) Error() string {
	s := e.Format
	if e.Version != 0 {
		s += fmt.Sprintf(" of version %d", e.Version)
	}
	if e.MaxVersion != 0 {
		s += fmt.Sprintf(": this release reads up to %d", e.MaxVersion)
	} else {
		s += ": not supported by this release"
	}
	if e.Since == "" {
		return s + "; upgrade coordd"
	}
	return s + fmt.Sprintf("; upgrade to %s or later", e.Since)
}

// Is matches ErrUnreadable.
func (e *UnreadableError) Is(target error) bool { return target == ErrUnreadable }

// CheckVersion returns an *UnreadableError if version exceeds what can be read.
func CheckVersion(what string, version, reads uint32, since string) error {
	if version > reads {
		return &UnreadableError{Format: what, Version: version, MaxVersion: reads, Since: since}
	}
	return nil
}
