package gossip

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/leases"
)

// metaVersion is the version of the metadata encoding. Later versions may only append fields, which
// older releases ignore, so that members see each other during an upgrade.
const metaVersion = 1

// maxMeta is the largest encoding: the version, two IDs and three length-prefixed strings.
// memberlist allows 512 bytes.
const maxMeta = 1 + 16 + 16 + 1 + maxSite + 1 + maxAddress + 1 + maxServerID

// meta is the metadata that a member announces.
type meta struct {
	Cluster                 leases.ID
	Actor                   [16]byte // random for each run of the process
	Site, Address, ServerID string
}

func (m meta) encode() []byte {
	b := append(make([]byte, 0, maxMeta), metaVersion)
	b = append(b, m.Cluster[:]...)
	b = append(b, m.Actor[:]...)
	for _, s := range []string{m.Site, m.Address, m.ServerID} {
		b = append(append(b, byte(len(s))), s...)
	}
	return b
}

// decodeMeta does not retain b.
func decodeMeta(b []byte) (meta, error) {
	var m meta
	if len(b) == 0 || b[0] < metaVersion {
		return meta{}, errors.New("meta: no version")
	}

	version, b := b[0], b[1:]
	if len(b) < len(m.Cluster)+len(m.Actor) {
		return meta{}, errors.New("meta: truncated")
	}

	b = b[copy(m.Cluster[:], b):]
	b = b[copy(m.Actor[:], b):]
	for _, s := range []*string{&m.Site, &m.Address, &m.ServerID} {
		if len(b) == 0 || len(b)-1 < int(b[0]) {
			return meta{}, errors.New("meta: truncated")
		}
		end := 1 + int(b[0])
		*s, b = string(b[1:end]), b[end:]
	}
	if version == metaVersion && len(b) > 0 {
		return meta{}, fmt.Errorf("meta: %d trailing bytes", len(b))
	}
	return m, m.validate()
}

func (m meta) validate() error {
	switch {
	case m.Cluster.IsZero():
		return errors.New("meta: no cluster")
	case m.Actor == [16]byte{}:
		return errors.New("meta: no actor")
	case !printable(m.Site, maxSite):
		return fmt.Errorf("meta: invalid site %.40q", m.Site)
	case !validAddress(m.Address):
		return fmt.Errorf("meta: invalid address %.40q", m.Address)
	case !printable(m.ServerID, maxServerID):
		return fmt.Errorf("meta: invalid server ID %.40q", m.ServerID)
	}
	return nil
}
