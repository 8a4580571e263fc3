package gossip

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/leases"
)

// metaVersion is the version of a meta's encoding. A later one only appends:
// a release that does not know it reads what it knows. (If it refused the
// rest, members of two releases would not see each other during an upgrade.)
const metaVersion = 1

// maxMeta is the length of the longest meta of this version: the version, two ids,
// and three texts with a byte of length each. memberlist allows 512.
const maxMeta = 1 + 16 + 16 + 1 + maxSite + 1 + maxAddress + 1 + maxServerID

// meta is what a member says about itself.
type meta struct {
	Cluster                 leases.ID
	Actor                   [16]byte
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

// decodeMeta keeps nothing of b.
func decodeMeta(b []byte) (meta, error) {
	var m meta
	if len(b) == 0 || b[0] < metaVersion {
		return meta{}, errors.New("meta: no version")
	}
	version, b := b[0], b[1:]
	if len(b) < len(m.Cluster)+len(m.Actor) {
		return meta{}, errors.New("meta: cut short")
	}
	b = b[copy(m.Cluster[:], b):]
	b = b[copy(m.Actor[:], b):]
	for _, s := range []*string{&m.Site, &m.Address, &m.ServerID} {
		if len(b) == 0 || len(b)-1 < int(b[0]) {
			return meta{}, errors.New("meta: cut short")
		}
		end := 1 + int(b[0])
		*s, b = string(b[1:end]), b[end:]
	}
	if version == metaVersion && len(b) > 0 {
		return meta{}, fmt.Errorf("meta: %d bytes too many", len(b))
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
		return fmt.Errorf("meta: invalid site %q", clip(m.Site))
	case !validAddress(m.Address):
		return fmt.Errorf("meta: invalid address %q", clip(m.Address))
	case !printable(m.ServerID, maxServerID):
		return fmt.Errorf("meta: invalid server id %q", clip(m.ServerID))
	}
	return nil
}
