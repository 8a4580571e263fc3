package checkpoints

// Status is what there is to tell people.
type Status struct {
	Member       bool // by the newest configuration that was applied here
	Synced       bool
	Unsynced     []string // names of members: with whom it has to exchange to become synced
	Disconnected []string // to whom there is no stream
	Waiting      []string // that compaction waits for
	Keys         int      // all, those with only tombstones included
	Bytes        uint64
	Droppable    int // keys of which something will be dropped
	Unconfirmed  int // changes that wait for their confirmation
	Reads        int // that wait for answers
}
