package registers

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/coordd/coordd/arbiter"
)

// SnapshotFile is the name of the encoded Snapshot in a member's data directory.
const SnapshotFile = "arbiter.json"

// Snapshot is what a node knows of the registers. A recovery can start from it. It includes the cluster's secret.
type Snapshot struct {
	Root    json.RawMessage `json:"root"`
	Version arbiter.Version `json:"version"` // of Root
	Floors  Floors          `json:"floors"`
}

type storedSnapshot struct {
	Snapshot
	Checksum uint32 `json:"checksum"`
}

func (s Snapshot) checksum() uint32 {
	data, _ := json.Marshal(s) // Root is valid JSON
	return crc32.ChecksumIEEE(data)
}

// Encode returns the snapshot as JSON, with a checksum.
func (s Snapshot) Encode() []byte {
	data, _ := json.Marshal(storedSnapshot{s, s.checksum()})
	return data
}

// DecodeSnapshot parses and verifies the output of Encode.
func DecodeSnapshot(data []byte) (Snapshot, error) {
	var s storedSnapshot
	if err := json.Unmarshal(data, &s); err != nil {
		return Snapshot{}, fmt.Errorf("invalid JSON: %w", err)
	} else if s.Checksum != s.checksum() {
		return Snapshot{}, errors.New("wrong checksum")
	}
	return s.Snapshot, nil
}
