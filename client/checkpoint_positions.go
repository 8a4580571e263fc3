package client

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A job that consumes topics must save its results and its position in each topic together, or a
// crash would make it skip or repeat messages. The cluster stores a checkpoint as plain bytes, so the
// client puts both into one value. Such a value starts with a readable header line, followed by the
// raw data:
//
//	coordd-positions/1 {"topic":<position>,...}
const (
	envelope        = "coordd-positions/"
	envelopeVersion = "1"
)

// PutWith is like Put, but atomically saves the given position of each topic with the data. The
// positions count toward the 1 MiB limit. A later Put clears them.
func (c *Checkpoint) PutWith(ctx context.Context, data []byte, positions map[string]Position) error {
	value, err := joinValue(data, positions)
	if err != nil {
		return err
	}
	return c.put(ctx, checkpoints.Value{Data: value})
}

// Positions returns a copy of the positions saved with Data, keyed by topic.
func (c *Checkpoint) Positions() map[string]Position {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.positions)
}

// SplitValue splits a stored value, as found in View, into its data and positions. The positions are
// nil if none were saved. It returns [leases.ErrInvalid] for a malformed or unsupported header.
func SplitValue(value []byte) (data []byte, positions map[string]Position, err error) {
	rest, hasHeader := bytes.CutPrefix(value, []byte(envelope))
	if !hasHeader {
		return value, nil, nil
	}

	line, data, terminated := bytes.Cut(rest, []byte("\n"))
	version, text, _ := strings.Cut(string(line), " ")
	if err := json.Unmarshal([]byte(text), &positions); err != nil {
		return nil, nil, headerError(value, err)
	}
	if !terminated || version != envelopeVersion || positions == nil {
		return nil, nil, headerError(value, nil)
	}
	return data, positions, nil
}

// headerError describes a value with a bad header. jsonErr is nil if the JSON itself was valid.
func headerError(value []byte, jsonErr error) error {
	const maxQuoted = 60 // bytes
	return leases.Invalidf("positions", string(value[:min(len(value), maxQuoted)]),
		"a header line of \"%s%s\", a space and a JSON object of positions (%v)", envelope, envelopeVersion, jsonErr)
}

// joinValue is the inverse of SplitValue. Data that starts like a header always gets a real one.
func joinValue(data []byte, positions map[string]Position) ([]byte, error) {
	if len(positions) == 0 && !bytes.HasPrefix(data, []byte(envelope)) {
		return bytes.Clone(data), nil
	}
	if positions == nil {
		positions = map[string]Position{} // nil would be encoded as null
	}

	text, err := json.Marshal(positions)
	if err != nil {
		return nil, leases.Invalidf("positions", len(positions), "valid topic positions (%v)", err)
	}
	return fmt.Appendf(nil, "%s%s %s\n%s", envelope, envelopeVersion, text, data), nil
}
