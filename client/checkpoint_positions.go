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

// A value that has positions begins with one line: envelope, its version, a space, the
// positions by topic as a JSON object, a line break. What follows is the data as they are.
// People see the line, and a value without positions is nothing but its data.
const (
	envelope        = "coordd-positions/"
	envelopeVersion = "1"
)

// PutWith is Put of data together with the positions, by topic, of one who has made them:
// after a crash both are those of one moment. A later Put without positions saves none. The
// value may have 1 MiB with them.
func (k *Checkpoint) PutWith(ctx context.Context, data []byte, positions map[string]Position) error {
	value, err := enclose(data, positions)
	if err != nil {
		return err
	}
	return k.put(ctx, checkpoints.Value{Data: value})
}

// Positions are those that were saved with Data, by topic. A topic that is not there was
// not read.
func (k *Checkpoint) Positions() map[string]Position {
	k.mu.Lock()
	defer k.mu.Unlock()
	return maps.Clone(k.positions)
}

// SplitValue returns the data of a value as View has it, and the positions that were saved
// with them; nil: none were. The error matches leases.ErrInvalid, for a value that says
// that it has positions, and has none that this release can read.
func SplitValue(value []byte) (data []byte, positions map[string]Position, err error) {
	rest, enclosed := bytes.CutPrefix(value, []byte(envelope))
	if !enclosed {
		return value, nil, nil
	}
	line, data, whole := bytes.Cut(rest, []byte("\n"))
	version, text, _ := strings.Cut(string(line), " ")
	if err = json.Unmarshal([]byte(text), &positions); err != nil || !whole || version != envelopeVersion || positions == nil {
		return nil, nil, &leases.InvalidError{
			Field: "positions", Value: string(value[:min(len(value), 60)]), Want: fmt.Sprintf("a line of %q, %q, a space and positions by topic as JSON, before the data (%v)", envelope, envelopeVersion, err),
		}
	}
	return data, positions, nil
}

// enclose makes a value. Data that look like one with positions are enclosed too.
func enclose(data []byte, positions map[string]Position) ([]byte, error) {
	if len(positions) == 0 && !bytes.HasPrefix(data, []byte(envelope)) {
		return bytes.Clone(data), nil
	}
	if positions == nil {
		positions = map[string]Position{}
	}
	text, err := json.Marshal(positions)
	if err != nil {
		return nil, &leases.InvalidError{Field: "positions", Value: fmt.Sprint(len(positions)), Want: fmt.Sprintf("positions of topics (%v)", err)}
	}
	return fmt.Appendf(nil, "%s%s %s\n%s", envelope, envelopeVersion, text, data), nil
}
