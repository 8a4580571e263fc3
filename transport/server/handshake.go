package server

import (
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/internal/wire"
	"github.com/coordd/coordd/vclock"
)

// maxServerID bounds a server id, in bytes.
const maxServerID = 128

// PeerHandshake is how a member introduces itself at the beginning of a PeerStream.
type PeerHandshake struct {
	Cluster leases.ID
	From    string       // its server id, of 1 to 128 bytes
	To      string       // the server id of the member that is meant
	Actor   vclock.Actor // this start of its process
	Epoch   uint32       // the highest authority epoch that it has seen, up to tokens.MaxEpoch
}

// Validate returns an *leases.InvalidError that names what is out of its bounds.
func (o PeerHandshake) Validate() error {
	switch {
	case o.Cluster.IsZero():
		return &leases.InvalidError{Field: "cluster", Value: "zeros", Want: "the id of a cluster"}
	case o.From == "" || len(o.From) > maxServerID:
		return &leases.InvalidError{Field: "server id", Value: wire.Truncate(o.From, 40), Want: fmt.Sprintf("1 to %d bytes", maxServerID)}
	case o.To == "" || len(o.To) > maxServerID:
		return &leases.InvalidError{Field: "addressee", Value: wire.Truncate(o.To, 40), Want: fmt.Sprintf("1 to %d bytes", maxServerID)}
	case o.From == o.To:
		return &leases.InvalidError{Field: "addressee", Value: wire.Truncate(o.To, 40), Want: "another member than the sender"}
	case o.Actor.IsZero():
		return &leases.InvalidError{Field: "actor", Value: "zeros", Want: "16 random bytes"}
	}
	return validateEpoch(o.Epoch)
}

func validateEpoch(epoch uint32) error {
	if epoch > tokens.MaxEpoch {
		return &leases.InvalidError{Field: "epoch", Value: fmt.Sprint(epoch), Want: fmt.Sprintf("at most %d", tokens.MaxEpoch)}
	}
	return nil
}

func (o PeerHandshake) frame() *peerv1.StreamFrame {
	return &peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Opening{Opening: &peerv1.StreamOpening{
		Cluster: o.Cluster[:], From: o.From, To: o.To, Actor: o.Actor[:], Epoch: o.Epoch,
	}}}
}

// fromHandshake reads a stream's first frame.
func fromHandshake(f *peerv1.StreamFrame) (PeerHandshake, error) {
	w := f.GetOpening()
	if w == nil {
		return PeerHandshake{}, &leases.InvalidError{Field: "first frame", Value: "no opening", Want: "an opening and nothing else"}
	}
	o := PeerHandshake{From: w.From, To: w.To, Epoch: w.Epoch}
	var err error
	if o.Cluster, err = leases.IDFromBytes("cluster", w.Cluster); err != nil {
		return PeerHandshake{}, err
	}
	if copy(o.Actor[:], w.Actor) != len(o.Actor) || len(w.Actor) != len(o.Actor) {
		return PeerHandshake{}, &leases.InvalidError{Field: "actor", Value: fmt.Sprintf("%d bytes", len(w.Actor)), Want: "16 bytes"}
	}
	return o, o.Validate()
}

// checkRequest returns an error unless theirs, which has come in, is meant for the member
// that o is of.
func (o PeerHandshake) checkRequest(theirs PeerHandshake) error {
	switch {
	case theirs.Cluster != o.Cluster:
		return &leases.WrongClusterError{Want: theirs.Cluster, Got: o.Cluster}
	case theirs.To != o.From:
		return &leases.InvalidError{Field: "addressee", Value: wire.Truncate(theirs.To, 40), Want: "the server id of this node, " + o.From}
	}
	return nil
}

// checkResponse returns an error unless theirs is the answer of the member that o is for.
func (o PeerHandshake) checkResponse(theirs PeerHandshake) error {
	switch {
	case theirs.Cluster != o.Cluster:
		return &leases.WrongClusterError{Want: o.Cluster, Got: theirs.Cluster}
	case theirs.From != o.To || theirs.To != o.From:
		return &leases.InvalidError{Field: "answer", Value: wire.Truncate(theirs.From+" to "+theirs.To, 100), Want: o.To + " to " + o.From}
	}
	return nil
}
