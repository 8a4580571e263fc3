// Package format has the errors and constants that the stored formats share: the Raft log, its
// snapshots and the arbiter's registers.
package format

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/internal/errs"
)

// FirstRelease is the oldest release that can read what this one writes. Update it together with
// table.SnapshotVersion and the version of log entries.
const FirstRelease = "0.1.0"

// ShardHash identifies the hash function of leases.Shards.Of in the root register.
const ShardHash = "fnv-1a-64"

var (
	// ErrUnreadable means that the data requires a newer release. See UnreadableError.
	ErrUnreadable = errors.New("written by a later release")
	// ErrCorrupt means that the data is not a valid encoding.
	ErrCorrupt = errors.New("corrupt")
)

// UnreadableError describes data that requires a newer release. It matches ErrUnreadable.
type UnreadableError struct {
	Format     string // such as "log entry"
	Version    uint32 // 0 if the format is not versioned
	MaxVersion uint32 // highest supported version; 0 if unspecified
	Since      string // oldest release that can read the data; empty if unknown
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
	return errs.Join(s, e.NextStep())
}

// NextStep returns the advice at the end of the error's text.
func (e *UnreadableError) NextStep() string {
	if e.Since == "" {
		return "upgrade coordd"
	}
	return fmt.Sprintf("upgrade to %s or later", e.Since)
}

// Is matches ErrUnreadable.
func (e *UnreadableError) Is(target error) bool { return target == ErrUnreadable }

// CheckVersion returns an *UnreadableError if version exceeds maxVersion.
func CheckVersion(format string, version, maxVersion uint32, since string) error {
	if version > maxVersion {
		return &UnreadableError{Format: format, Version: version, MaxVersion: maxVersion, Since: since}
	}
	return nil
}
