package gossip

import (
	"fmt"

	"github.com/hashicorp/memberlist"
)

// delegate implements memberlist's callbacks. Some run under memberlist's lock, so none may block
// or call memberlist. They must not retain buffers, which memberlist reuses.
type delegate struct {
	view         *view
	counts       *counters
	checkCluster bool // reject members of other clusters; tests disable it
}

var (
	_ memberlist.Delegate         = delegate{}
	_ memberlist.EventDelegate    = delegate{}
	_ memberlist.AliveDelegate    = delegate{}
	_ memberlist.ConflictDelegate = delegate{}
)

func (d delegate) NodeMeta(int) []byte { return d.view.meta().encode() }

func (d delegate) NotifyMsg(b []byte) { d.merge(b) }

func (d delegate) LocalState(bool) []byte { return encodeDigests(d.view.known()...) }

func (d delegate) MergeRemoteState(b []byte, _ bool) { d.merge(b) }

func (d delegate) merge(b []byte) {
	digests, err := decodeDigests(b)
	if err != nil {
		d.counts.rejected.Add(1)
		return
	}
	d.view.merge(digests)
}

func (d delegate) GetBroadcasts(overhead, limit int) [][]byte {
	return d.view.broadcasts(overhead, limit)
}

// NotifyAlive rejects announcements that are malformed or from another cluster.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	m, err := decodeMeta(n.Meta)
	switch {
	case err != nil:
	case m.Cluster != d.view.meta().Cluster && d.checkCluster:
		err = fmt.Errorf("member belongs to cluster %v", m.Cluster)
	case !validName(n.Name):
		err = fmt.Errorf("invalid name %.40q", n.Name)
	case len(n.Addr) != 4 && len(n.Addr) != 16 || n.Port == 0:
		err = fmt.Errorf("invalid address %v:%d", n.Addr, n.Port)
	}
	if err != nil {
		d.counts.rejected.Add(1)
	}
	return err
}

func (d delegate) NotifyJoin(n *memberlist.Node) {
	if m, err := decodeMeta(n.Meta); err == nil { // already validated by NotifyAlive
		d.view.markAlive(n.Name, hostPort(n.Addr, n.Port), m)
	}
}

func (d delegate) NotifyUpdate(n *memberlist.Node) { d.NotifyJoin(n) }

func (d delegate) NotifyLeave(n *memberlist.Node) { d.view.markMissing(n.Name) }

func (d delegate) NotifyConflict(_, _ *memberlist.Node) { d.counts.conflicts.Add(1) }
