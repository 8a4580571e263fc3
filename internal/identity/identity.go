// Package identity stores a node's identity and locks its data directory.
package identity

import (
	"cmp"
	"crypto/rand"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
)

// Identity identifies a node. The incarnation is tied to the log: a node that lost its log has
// forgotten its votes, and could vote twice in one term under its old incarnation.
type Identity struct {
	Name          string     `json:"name"`
	Incarnation   string     `json:"incarnation"`           // 16 hexadecimal digits
	Cluster       leases.ID  `json:"cluster,omitzero"`      // zero until the node has a cluster
	ProofKey      proof.Key  `json:"proof_key,omitzero"`    // the cluster's secret; set with Cluster
	Group         leases.ID  `json:"group,omitzero"`        // the Raft group within the cluster
	HasArbiter    bool       `json:"arbitrated,omitempty"`  // the cluster has a root register
	Discard       bool       `json:"discard,omitempty"`     // the log is an earlier incarnation's and must be discarded
	Bootstrapping bool       `json:"founding,omitempty"`    // a bootstrap is in progress
	InitialVoters uint32     `json:"founders,omitempty"`    // number of nodes at bootstrap
	FirstEpoch    uint32     `json:"first_epoch,omitempty"` // epoch at bootstrap
	Recovered     *Recovered `json:"recovered,omitempty"`   // set while a recovery is in progress
	StartCount    uint64     `json:"starts"`                // number of starts of this incarnation
	Members       []Member   `json:"members,omitempty"`     // last known peers

	Level         uint32 `json:"level,omitempty"`          // the feature level in use; set with Cluster
	AcceptedLevel uint32 `json:"accepted_level,omitempty"` // at least Level; others may already use it

	Log         FileVersion `json:"log,omitzero"`
	Checkpoints FileVersion `json:"checkpoints,omitzero"`
}

// FileVersion describes a data file as of the node's last start or clean stop. It reveals a file
// that was deleted, swapped or restored. It is zero until the file has been created.
type FileVersion struct {
	ID      string `json:"id"`
	Commits uint64 `json:"commits"`
}

// Recovered holds the steps that remain before a node can serve from a recovered log.
type Recovered struct {
	Epoch          uint32 `json:"epoch"`                     // the epoch to start, higher than any lost one
	HoldersStopped bool   `json:"holders_stopped,omitempty"` // skip waiting for leases to expire
}

// Member is the last known state of a peer.
type Member struct {
	ServerID   string `json:"server_id"`
	Address    string `json:"address"`
	StartCount uint64 `json:"starts"` // a higher count means a newer address
	Site       string `json:"site,omitempty"`
	SiteKnown  bool   `json:"sited,omitempty"`
}

// New returns an identity with a random incarnation and no cluster.
func New(name string) Identity {
	var b [8]byte
	rand.Read(b[:])
	return Identity{Name: name, Incarnation: hex.EncodeToString(b[:])}
}

// keptDigits is how many digits of an incarnation identify the data directory.
const keptDigits = 8

// Next returns an identity with no cluster for the same node's next Raft group. Its incarnation is
// new, but it has the same IDPrefix.
func (id Identity) Next() Identity {
	next := New(id.Name)
	next.Incarnation = id.Incarnation[:keptDigits] + next.Incarnation[keptDigits:]
	return next
}

// IDPrefix returns the start of the server ID, which stays the same until the node loses its data.
func (id Identity) IDPrefix() string {
	return id.Name + "." + id.Incarnation[:min(keptDigits, len(id.Incarnation))]
}

// ServerID returns the node's Raft server ID, name.incarnation.
func (id Identity) ServerID() string { return id.Name + "." + id.Incarnation }

// RaiseLevels raises AcceptedLevel and Level. It never lowers them.
func (id *Identity) RaiseLevels(accepted, level uint32) {
	id.AcceptedLevel, id.Level = max(id.AcceptedLevel, accepted, level), max(id.Level, level)
}

// CheckLevels returns an error that matches version.ErrLevel if b must not run with this identity.
func (id Identity) CheckLevels(b version.Build) error {
	return cmp.Or(b.Check("the data directory", id.AcceptedLevel), b.Check("the data directory", id.Level))
}

// NameOf returns the name part of a server ID.
func NameOf(serverID string) string {
	if i := strings.LastIndexByte(serverID, '.'); i >= 0 {
		return serverID[:i]
	}
	return serverID
}

// SortMembers sorts by server ID, which keeps the file deterministic.
func SortMembers(members []Member) {
	slices.SortFunc(members, func(a, b Member) int { return strings.Compare(a.ServerID, b.ServerID) })
}

// CheckName returns an error that matches ErrName unless the identity has the given name.
func (id Identity) CheckName(name string) error {
	if id.Name != name {
		return errs.Errorf(ErrName, "the data directory belongs to node %q, not %q: use that name or another directory",
			id.Name, name)
	}
	return nil
}

func (id Identity) clone() Identity {
	id.Members = slices.Clone(id.Members)
	if id.Recovered != nil {
		id.Recovered = new(*id.Recovered)
	}
	return id
}

// HasLog reports whether the node has a log that it is not about to discard.
func (id Identity) HasLog() bool { return id.Log.ID != "" && !id.Discard && !id.Bootstrapping }

// HasCheckpoints reports whether the node has a checkpoint file that it is not about to discard.
func (id Identity) HasCheckpoints() bool { return id.Checkpoints.ID != "" && !id.Cluster.IsZero() }
