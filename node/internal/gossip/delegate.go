package gossip

import (
	"fmt"
	"sync/atomic"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// delegate implements memberlist's callbacks. Some run under memberlist's lock, so none may block
// or call memberlist. They must not retain buffers, which memberlist reuses.
type delegate struct {
	view      *view
	conflicts *atomic.Uint64
	rules     rules.Set
}

func (d delegate) NodeMeta(int) []byte { return d.view.meta().encode() }

// Members exchange nothing but their metadata.

func (delegate) NotifyMsg([]byte)                {}
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }
func (delegate) LocalState(bool) []byte          { return nil }
func (delegate) MergeRemoteState([]byte, bool)   {}

// NotifyAlive rejects announcements that are malformed or from another cluster.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	m, err := decodeMeta(n.Meta)
	switch {
	case err != nil:
		return err
	case d.rules.On(rules.GossipCluster) && m.Cluster != d.view.meta().Cluster:
		return fmt.Errorf("member belongs to cluster %v", m.Cluster)
	case !validName(n.Name):
		return fmt.Errorf("invalid name %.40q", n.Name)
	case len(n.Addr) != 4 && len(n.Addr) != 16 || n.Port == 0:
		return fmt.Errorf("invalid address %v:%d", n.Addr, n.Port)
	}
	return nil
}

func (d delegate) NotifyJoin(n *memberlist.Node) {
	if m, err := decodeMeta(n.Meta); err == nil { // already validated by NotifyAlive
		d.view.markAlive(n.Name, hostPort(n.Addr, n.Port), m)
	}
}

func (d delegate) NotifyUpdate(n *memberlist.Node) { d.NotifyJoin(n) }

func (d delegate) NotifyLeave(n *memberlist.Node) { d.view.markMissing(n.Name) }

func (d delegate) NotifyConflict(_, _ *memberlist.Node) { d.conflicts.Add(1) }
