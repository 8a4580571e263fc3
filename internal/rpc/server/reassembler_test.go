package server

import (
	"bytes"
	"errors"
	"testing"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
)

func TestReassemblerLimitsMessageSize(t *testing.T) {
	var a reassembler
	full := &peerv1.StreamFragment{Channel: uint32(Topics), Data: make([]byte, maxFragment), More: true}
	for range MaxPeerMessage/maxFragment - 1 {
		if _, m, err := a.add(full); m != nil || err != nil {
			t.Fatalf("got a message of %d bytes, %v, want none yet", len(m), err)
		}
	}
	if c, m, err := a.add(&peerv1.StreamFragment{Channel: uint32(Checkpoints), Data: []byte("x")}); c != Checkpoints ||
		string(m) != "x" || err != nil {
		t.Errorf("interleaved message: got %q of channel %d, %v", m, c, err)
	}
	whole := a
	if _, m, err := whole.add(&peerv1.StreamFragment{
		Channel: uint32(Topics), Data: make([]byte, maxFragment),
	}); len(m) != MaxPeerMessage || err != nil {
		t.Errorf("the longest message: got %d bytes, %v", len(m), err)
	}
	if _, _, err := a.add(full); err != nil {
		t.Fatal(err)
	}
	if _, m, err := a.add(&peerv1.StreamFragment{Channel: uint32(Topics), Data: []byte{1}}); m != nil ||
		!errors.Is(err, leases.ErrInvalid) {
		t.Errorf("one byte more: got %d bytes, %v, want %v", len(m), err, leases.ErrInvalid)
	}
}

// FuzzReassembler checks that each message equals the concatenation of its fragments.
func FuzzReassembler(f *testing.F) {
	f.Add([]byte{1, 3, 0x81, 2, 2, 1, 0x82, 5, 1, 2})
	f.Add([]byte{0x81, 0, 3, 1})
	f.Fuzz(func(t *testing.T, script []byte) {
		var a reassembler
		want := map[Channel][]byte{}
		for ; len(script) >= 2; script = script[2:] { // channel and more, size
			fragment := &peerv1.StreamFragment{
				Channel: uint32(script[0] & 0x7f), More: script[0]&0x80 != 0,
				Data: bytes.Repeat(script[:1], int(script[1])),
			}
			c, m, err := a.add(fragment)
			bad := fragment.Channel < 1 || fragment.Channel > uint32(lastChannel) || len(fragment.Data) == 0
			if (err != nil) != bad {
				t.Fatalf("channel %d, %d bytes: got %v", fragment.Channel, len(fragment.Data), err)
			}
			if bad {
				continue
			}
			want[c] = append(want[c], fragment.Data...)
			if fragment.More != (m == nil) || m != nil && !bytes.Equal(m, want[c]) {
				t.Fatalf("channel %d, more %v: got %d bytes, want %d", c, fragment.More, len(m), len(want[c]))
			}
			if m != nil {
				delete(want, c)
			}
		}
	})
}
