package checkpoints

// Status describes checkpoint replication at one member. The lists contain member names.
type Status struct {
	Member                   bool // this node is in the latest configuration that it has applied
	Synced                   bool
	Unsynced                 []string // members that it must still sync with
	Disconnected             []string // members that it has no stream to
	CompactionPendingMembers []string // members that compaction is waiting for
	Keys                     int      // includes keys that hold only tombstones
	Bytes                    uint64
	Compactable              int // keys awaiting compaction
	Unconfirmed              int // writes awaiting confirmation
	Reads                    int // reads awaiting responses
}
