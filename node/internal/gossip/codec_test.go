package gossip

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/memberlist"
)

func example() meta {
	return meta{Cluster: cluster, Actor: [16]byte{9}, Site: "aws", Address: "10.0.0.1:7000", ServerID: "n1-00ff"}
}

func TestMetaEncodingIsFixed(t *testing.T) {
	want := "\x01" + string(cluster[:]) + "\x09" + strings.Repeat("\x00", 15) + "\x03aws\x0d10.0.0.1:7000\x07n1-00ff"
	if got := string(example().encode()); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestLongestMetaFits(t *testing.T) {
	if maxMeta >= memberlist.MetaMaxSize {
		t.Errorf("the longest meta has %d bytes, want less than %d", maxMeta, memberlist.MetaMaxSize)
	}
	m := example()
	m.Site, m.ServerID = strings.Repeat("s", maxSite), strings.Repeat("i", maxServerID)
	m.Address = strings.Repeat("a", maxAddress-2) + ":1"
	b := m.encode()
	if got, err := decodeMeta(b); len(b) != maxMeta || err != nil || got != m {
		t.Errorf("got %d bytes, %v, want %d; decoded: %v", len(b), err, maxMeta, got)
	}
}

func TestDecodeMeta(t *testing.T) {
	good := example().encode()
	with := func(change func(*meta)) []byte {
		m := example()
		change(&m)
		return m.encode()
	}
	for _, tt := range []struct {
		name string
		b    []byte
		ok   bool
	}{
		{"good", good, true},
		{"a later version, longer", append(append([]byte{2}, good[1:]...), "more"...), true},
		{"too long", append(slices.Clone(good), 0), false},
		{"empty", nil, false},
		{"version 0", append([]byte{0}, good[1:]...), false},
		{"truncated ID", good[:20], false},
		{"truncated string", good[:len(good)-1], false},
		{"missing string", good[:37], false},
		{"no cluster", with(func(m *meta) { m.Cluster = [16]byte{} }), false},
		{"no actor", with(func(m *meta) { m.Actor = [16]byte{} }), false},
		{"no address", with(func(m *meta) { m.Address = "" }), false},
		{"no port", with(func(m *meta) { m.Address = "host" }), false},
		{"long site", with(func(m *meta) { m.Site = strings.Repeat("s", maxSite+1) }), false},
		{"site with a line end", with(func(m *meta) { m.Site = "a\nb" }), false},
		{"site with invalid UTF-8", with(func(m *meta) { m.Site = "\xff" }), false},
		{"long server ID", with(func(m *meta) { m.ServerID = strings.Repeat("s", maxServerID+1) }), false},
		{"neither site nor server ID", with(func(m *meta) { m.Site, m.ServerID = "", "" }), true},
	} {
		if _, err := decodeMeta(tt.b); (err == nil) != tt.ok {
			t.Errorf("%s: got %v, want ok %v", tt.name, err, tt.ok)
		}
	}
}

func FuzzDecodeMeta(f *testing.F) {
	good := example().encode()
	for _, b := range [][]byte{nil, {1}, good, good[:len(good)-1], append([]byte{2}, good[1:]...), meta{}.encode()} {
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := decodeMeta(b)
		if err != nil {
			return
		}
		again := m.encode()
		if len(again) > maxMeta {
			t.Fatalf("accepted a meta of %d bytes: %+v", len(again), m)
		}
		if b[0] == metaVersion && !bytes.Equal(again, b) {
			t.Errorf("got %x, want %x again", again, b)
		}
	})
}
