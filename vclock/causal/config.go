package causal

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
)

// Errors returned by this package, in addition to vclock.ErrMalformed. A failed call has no effect.
var (
	ErrInvalid      = errors.New("invalid")            // an argument is out of range
	ErrFull         = errors.New("full")               // the group has reached a limit
	ErrInconsistent = errors.New("inconsistent frame") // no correct process sends this frame
)

// Config configures an Endpoint. Zero fields use their defaults.
type Config struct {
	// Actor identifies this run of the process. It defaults to a random actor and must never be
	// reused.
	Actor vclock.Actor

	// Seen is an Endpoint.Clock saved by a previous run. Its messages are not delivered again.
	Seen vclock.Clock

	// HoldBack is the number of out-of-order messages to buffer (default 1024). A larger buffer
	// means fewer retransmissions. Each entry holds a clock and up to MaxPayload bytes.
	HoldBack int

	// Keep (default 4096, at most MaxKeep) and KeepBytes (default 16 MiB, at least MaxFrame) limit
	// the messages retained for peers. A partitioned or joining peer misses discarded messages, so
	// allow for the group's traffic over several times TimeoutRounds.
	Keep, KeepBytes int

	// TimeoutRounds (default 10) is the number of rounds after which a silent peer counts as
	// unreachable, and a message that no reachable peer retains is reported as missed. A low value
	// on a lossy network skips messages that could still arrive.
	TimeoutRounds int

	rules rules.Set
}

func (c Config) withDefaults() (Config, error) {
	if c.Actor.IsZero() {
		c.Actor = vclock.NewActor()
	}
	if c.Seen.Get(c.Actor) > 0 || c.Seen.Len() > MaxActors {
		return Config{}, fmt.Errorf("%w: Seen must have at most %d actors and must not include Actor",
			ErrInvalid, MaxActors)
	}

	for _, f := range []struct {
		name                string
		value               *int
		def, minimum, limit int
	}{
		{"HoldBack", &c.HoldBack, 1024, 1, MaxKeep},
		{"Keep", &c.Keep, 4096, 1, MaxKeep},
		{"KeepBytes", &c.KeepBytes, 16 << 20, MaxFrame, 1 << 40},
		{"TimeoutRounds", &c.TimeoutRounds, 10, 1, 1 << 20},
	} {
		*f.value = cmp.Or(*f.value, f.def)
		if *f.value < f.minimum || *f.value > f.limit {
			return Config{}, fmt.Errorf("%w: %s %d: want %d to %d, or 0 for %d",
				ErrInvalid, f.name, *f.value, f.minimum, f.limit, f.def)
		}
	}
	return c, nil
}
