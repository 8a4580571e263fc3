package server

import (
	"fmt"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
)

// maxServerID is the length limit of a server ID in bytes.
const maxServerID = 128

// PeerHandshake identifies a member at the start of a PeerStream.
type PeerHandshake struct {
	Cluster leases.ID
	From    string       // the sender's server ID, 1 to 128 bytes
	To      string       // the recipient's server ID
	Actor   vclock.Actor // identifies this run of the sender's process
	Epoch   uint32       // the highest epoch that the sender has seen, up to tokens.MaxEpoch
	Totals  Totals
}

// Totals are a member's limits on the bytes in all checkpoints and in all topics. Zero means unknown.
type Totals struct{ Checkpoints, Topics uint64 }

// Validate returns a *leases.InvalidError for the first invalid field.
func (h PeerHandshake) Validate() error {
	switch {
	case h.Cluster.IsZero():
		return &leases.InvalidError{Field: "cluster", Value: "zeros", Want: "a cluster ID"}
	case h.From == "" || len(h.From) > maxServerID:
		return &leases.InvalidError{
			Field: "server ID", Value: wire.Truncate(h.From, 40), Want: fmt.Sprintf("1 to %d bytes", maxServerID),
		}
	case h.To == "" || len(h.To) > maxServerID:
		return &leases.InvalidError{
			Field: "recipient", Value: wire.Truncate(h.To, 40), Want: fmt.Sprintf("1 to %d bytes", maxServerID),
		}
	case h.From == h.To:
		return &leases.InvalidError{
			Field: "recipient", Value: wire.Truncate(h.To, 40), Want: "a member other than the sender",
		}
	case h.Actor.IsZero():
		return &leases.InvalidError{Field: "actor", Value: "zeros", Want: "16 random bytes"}
	}
	return validateEpoch(h.Epoch)
}

func validateEpoch(epoch uint32) error {
	if epoch > tokens.MaxEpoch {
		return &leases.InvalidError{
			Field: "epoch", Value: fmt.Sprint(epoch), Want: fmt.Sprintf("at most %d", tokens.MaxEpoch),
		}
	}
	return nil
}

func (h PeerHandshake) frame() *peerv1.StreamFrame {
	return &peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Handshake{Handshake: &peerv1.StreamHandshake{
		Cluster: h.Cluster[:], From: h.From, To: h.To, Actor: h.Actor[:], Epoch: h.Epoch,
		CheckpointBytes: h.Totals.Checkpoints, TopicBytes: h.Totals.Topics,
	}}}
}

// fromHandshake decodes a stream's first frame.
func fromHandshake(f *peerv1.StreamFrame) (PeerHandshake, error) {
	w := f.GetHandshake()
	if w == nil {
		return PeerHandshake{}, &leases.InvalidError{Field: "first frame", Value: "no handshake", Want: "a handshake"}
	}

	o := PeerHandshake{From: w.From, To: w.To, Epoch: w.Epoch, Totals: Totals{w.CheckpointBytes, w.TopicBytes}}
	var err error
	if o.Cluster, err = leases.IDFromBytes("cluster", w.Cluster); err != nil {
		return PeerHandshake{}, err
	}
	if copy(o.Actor[:], w.Actor) != len(o.Actor) || len(w.Actor) != len(o.Actor) {
		return PeerHandshake{}, &leases.InvalidError{
			Field: "actor", Value: fmt.Sprintf("%d bytes", len(w.Actor)), Want: "16 bytes",
		}
	}
	return o, o.Validate()
}

// checkRequest verifies that an incoming handshake is addressed to this member.
func (h PeerHandshake) checkRequest(remote PeerHandshake) error {
	switch {
	case remote.Cluster != h.Cluster:
		return &leases.WrongClusterError{Want: remote.Cluster, Got: h.Cluster}
	case remote.To != h.From:
		return &leases.InvalidError{
			Field: "recipient", Value: wire.Truncate(remote.To, 40), Want: "this node's server ID, " + h.From,
		}
	}
	return nil
}

// checkResponse verifies that the response came from the member that was dialed.
func (h PeerHandshake) checkResponse(remote PeerHandshake) error {
	switch {
	case remote.Cluster != h.Cluster:
		return &leases.WrongClusterError{Want: h.Cluster, Got: remote.Cluster}
	case remote.From != h.To || remote.To != h.From:
		return &leases.InvalidError{
			Field: "response", Value: wire.Truncate(remote.From+" to "+remote.To, 100), Want: h.To + " to " + h.From,
		}
	}
	return nil
}
