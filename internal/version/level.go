package version

import (
	"errors"

	"github.com/coordd/coordd/internal/errs"
)

// A feature level names one set of peer protocols and stored formats. A cluster uses one level, and
// raises it when all members support a higher one. CONTRIBUTING.md says how to add a level.
const (
	MinLevel = 1 // the lowest level that this release can read and write
	MaxLevel = 1 // the highest
)

// ErrLevel means that a release does not support the feature level of its cluster.
var ErrLevel = errors.New("unsupported feature level")

// Build describes a release and the feature levels that it supports.
type Build struct {
	Release            string
	MinLevel, MaxLevel uint32
}

// Current describes this program.
func Current() Build { return Build{String(), MinLevel, MaxLevel} }

// Check returns an error that matches ErrLevel if b does not support the level that source has
// recorded. Level 0 means that it has recorded none.
func (b Build) Check(source string, level uint32) error {
	switch {
	case level > b.MaxLevel:
		return errs.Errorf(ErrLevel,
			"%s is at feature level %d, and release %s supports only up to level %d; "+
				"run the release of the other members, because a cluster's level cannot be lowered",
			source, level, b.Release, b.MaxLevel)
	case level != 0 && level < b.MinLevel:
		return errs.Errorf(ErrLevel,
			"%s is at feature level %d, and release %s needs at least level %d; "+
				"first upgrade all members to a release that supports both", source, level, b.Release, b.MinLevel)
	}
	return nil
}
