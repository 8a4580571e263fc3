package nodetest

import (
	"context"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
)

// Steps lists the values of Step that occur during bootstrap, takeover, failback and handover.
var Steps = []string{
	"bootstrap", "window", "takeover", "move", "write shard", "read shard", "read root", "end of grace period",
	"failback", "import", "imported", "handover", "unpin",
}

// Step classifies an arbiter request by comparing it with the store's current contents.
func Step(ctx context.Context, store arbiter.Store, call faulty.Call) string {
	before, err := store.Load(ctx, call.Key)
	switch shard := strings.Contains(call.Key, "shard/"); {
	case err != nil:
		return "unknown"
	case strings.Contains(call.Key, "heartbeat/"):
		return "heartbeat"
	case strings.Contains(call.Key, "turns/"):
		return "turns"
	case shard && !call.Swap:
		return "read shard"
	case call.Key == "replicated/marker":
		return "read marker"
	case !call.Swap:
		return "read root"
	case shard:
		return stepOfShard(value(before.Data), value(call.Write.Data))
	case call.Key == authority.RootKey && call.From == 1:
		return "bootstrap"
	}
	return stepOfRoot(value(before.Data), value(call.Write.Data))
}

func stepOfShard(before, after []byte) string {
	was, err1 := table.DecodeShard(before)
	is, err2 := table.DecodeShard(after)
	switch {
	case err1 != nil || err2 != nil:
		return "unknown"
	case was.Epoch == is.Epoch:
		return "write shard"
	case len(is.Leases) == len(was.Leases) && is.Closed: // sealed, or moved with its leases
		return "import"
	}
	return "move"
}

func stepOfRoot(before, after []byte) string {
	was, err1 := authority.DecodeRoot(before)
	is, err2 := authority.DecodeRoot(after)
	same := was.Mode == is.Mode && was.Epoch == is.Epoch
	switch {
	case err1 != nil || err2 != nil:
		return "unknown"
	case was.Mode == authority.Raft && is.Mode == authority.Raft:
		return "window"
	case same && was.GraceDone != is.GraceDone:
		return "end of grace period"
	case same && was.Pinned && !is.Pinned:
		return "unpin"
	case same:
		return "other"
	case is.Pinned && !was.Pinned:
		return "handover"
	case is.Mode == authority.Fallback:
		return "takeover"
	case is.Mode == authority.Importing:
		return "failback"
	}
	return "imported"
}
