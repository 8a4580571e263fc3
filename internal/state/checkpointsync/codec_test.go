package checkpointsync

import (
	"bytes"
	"encoding/binary"
	"errors"
	"reflect"
	"runtime"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func value(data string) checkpoints.Value {
	return checkpoints.Value{
		Token: 5, Writer: checkpoints.Writer{1}, N: 1, Data: []byte(data), Node: "node-a", Site: "a", At: 1,
	}
}

func twoVersions() checkpoints.State {
	return checkpoints.State{}.Write(vclock.Context{}, vclock.Dot{Actor: vclock.Actor{1}, Counter: 1}, value("one")).
		Write(vclock.Context{}, vclock.Dot{Actor: vclock.Actor{2}, Counter: 3}, value("two"))
}

func drawValue(t *rapid.T) checkpoints.Value {
	v := checkpoints.Value{
		Token:  tokens.Token(rapid.Uint64Range(1, uint64(tokens.Max)).Draw(t, "token")),
		Writer: checkpoints.Writer{1 + rapid.Byte().Draw(t, "writer")%255},
		N:      rapid.Uint64Range(1, vclock.MaxCounter).Draw(t, "n"),
		Node:   rapid.StringN(-1, -1, maxNodeName).Draw(t, "node"),
		Site:   rapid.StringN(-1, -1, maxNodeName).Draw(t, "site"),
		At:     rapid.Int64().Draw(t, "at"),
	}
	if v.Deleted = rapid.Bool().Draw(t, "deleted"); !v.Deleted {
		v.Data = append([]byte(nil), rapid.SliceOfN(rapid.Byte(), 0, 50).Draw(t, "data")...)
	}
	return v
}

func drawState(t *rapid.T) checkpoints.State {
	var s checkpoints.State
	for range rapid.IntRange(0, 8).Draw(t, "writes") {
		d := vclock.Dot{
			Actor: vclock.Actor{rapid.Byte().Draw(t, "actor")}, Counter: rapid.Uint64Range(1, 20).Draw(t, "counter"),
		}
		if s.Context.Has(d) {
			continue
		}
		var seen vclock.Context
		if rapid.Bool().Draw(t, "replaces") {
			seen = s.Context
		}
		s = s.Write(seen, d, drawValue(t))
	}
	return s
}

func TestMessageEncodingIsFixed(t *testing.T) {
	key := checkpoints.Key{Lease: "job", Name: "state"}
	members := []memberInfo{{ID: "a.1", New: true}, {ID: "b.2", Durable: true}}
	state := keyState{Key: key, Extent: extentWhole, Stable: true, State: twoVersions()}
	golden.Encodings(t, "messages-level1",
		[]byte{byte(kindPush), byte(kindAck), byte(kindGive), byte(kindReturn), byte(kindEnd), byte(kindDone)},
		begin{Gen: hash{1}, Members: members, Sums: [numBuckets]hash{{2}}}.encode(),
		reply{Gen: hash{1}, Members: members, Differ: 300}.encode(),
		keyPage{Keys: []keySummary{{key, true, hash{3}}}, Last: true}.encode(),
		encodeWant([]bool{true, false, true}),
		query{ID: 4, Key: key}.encode(),
		response{ID: 4, Synced: true, Members: members, Result: state}.encode())
}

func TestStateRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := drawState(t), drawState(t)
		encoded := AppendState([]byte("head"), a)[4:]
		got, rest, err := ReadState(append(encoded, "tail"...), DefaultDecodeLimits())
		if err != nil || string(rest) != "tail" || !equalStates(a, got) {
			t.Fatalf("got %+v, rest %q, %v, want %+v", got, rest, err, a)
		}
		if same := bytes.Equal(encoded, AppendState(nil, b)); same != equalStates(a, b) {
			t.Fatalf("equal bytes: %v, equal states: %v", same, equalStates(a, b))
		}
	})
}

func equalStates(a, b checkpoints.State) bool {
	return a.Context.Equal(b.Context) && len(a.Versions) == len(b.Versions) &&
		(len(a.Versions) == 0 || reflect.DeepEqual(a.Versions, b.Versions))
}

func TestKeyRoundTrip(t *testing.T) {
	for _, k := range []checkpoints.Key{
		job, {Lease: "a", Name: "b"}, {
			Lease: strings.Repeat("n", leases.MaxName), Name: strings.Repeat("k", checkpoints.MaxName),
		},
	} {
		got, rest, err := ReadKey(append(AppendKey(nil, k), 7))
		if err != nil || got != k || len(rest) != 1 {
			t.Errorf("got %v, %v, %v, want %v", got, rest, err, k)
		}
	}
	for _, k := range []checkpoints.Key{
		{},
		{Lease: "", Name: "b"},
		{Lease: "a", Name: ""},
		{Lease: "@a", Name: "b"},
		{Lease: "a", Name: "b c"},
		{Lease: "a", Name: "\x00"},
		{Lease: strings.Repeat("n", leases.MaxName+1), Name: "b"},
		{Lease: "a", Name: strings.Repeat("k", checkpoints.MaxName+1)},
	} {
		if _, _, err := ReadKey(AppendKey(nil, k)); !errors.Is(err, vclock.ErrMalformed) {
			t.Errorf("%.40v: got %v, want ErrMalformed", k, err)
		}
	}
}

func TestReadStateRejectsMalformedInput(t *testing.T) {
	edit := func(f func(*checkpoints.State)) []byte {
		s := twoVersions()
		f(&s)
		return AppendState(nil, s)
	}
	inValue := func(f func(*checkpoints.Value)) []byte {
		return edit(func(s *checkpoints.State) { f(&s.Versions[1].Value) })
	}
	whole := edit(func(*checkpoints.State) {})
	limits := DecodeLimits{Value: 10, Versions: 2, Intervals: 2}
	if _, rest, err := ReadState(whole, limits); err != nil || len(rest) != 0 {
		t.Fatalf("%v, rest %d", err, len(rest))
	}
	long := edit(func(s *checkpoints.State) { s.Versions = nil; s.Context = vclock.Context{} })
	for what, b := range map[string][]byte{
		"unsorted": edit(func(s *checkpoints.State) {
			s.Versions[0], s.Versions[1] = s.Versions[1], s.Versions[0]
		}),
		"duplicate dot":            edit(func(s *checkpoints.State) { s.Versions[1] = s.Versions[0] }),
		"a dot not in the context": edit(func(s *checkpoints.State) { s.Context = vclock.Dots(s.Versions[0].Dot) }),
		"an empty context":         edit(func(s *checkpoints.State) { s.Context = vclock.Context{} }),
		"too many versions": edit(func(s *checkpoints.State) {
			*s = s.Write(vclock.Context{}, vclock.Dot{Actor: vclock.Actor{2}, Counter: 4}, value("x"))
		}),
		"too many intervals": edit(func(s *checkpoints.State) {
			s.Context = s.Context.Union(vclock.UpTo(vclock.Actor{9}, 1))
		}),
		"no token":              inValue(func(v *checkpoints.Value) { v.Token = 0 }),
		"token too large":       inValue(func(v *checkpoints.Value) { v.Token = tokens.Max + 1 }),
		"no writer":             inValue(func(v *checkpoints.Value) { v.Writer = checkpoints.Writer{} }),
		"no n":                  inValue(func(v *checkpoints.Value) { v.N = 0 }),
		"n too large":           inValue(func(v *checkpoints.Value) { v.N = vclock.MaxCounter + 1 }),
		"a delete with data":    inValue(func(v *checkpoints.Value) { v.Deleted = true }),
		"value too large":       inValue(func(v *checkpoints.Value) { v.Data = make([]byte, 11) }),
		"node name too long":    inValue(func(v *checkpoints.Value) { v.Node = strings.Repeat("n", maxNodeName+1) }),
		"site name too long":    inValue(func(v *checkpoints.Value) { v.Site = strings.Repeat("n", maxNodeName+1) }),
		"overlong count varint": append(long[:1:1], 0x80, 0),
		"overlong time varint":  append(whole[:len(whole)-1:len(whole)-1], 0x82, 0),
		"invalid deleted flag": bytes.Replace(whole, append([]byte{1, 0, 3}, "two"...),
			append([]byte{1, 2, 3}, "two"...), 1),
		"missing version": append(vclock.Context{}.AppendBinary(nil), 1),
	} {
		if _, _, err := ReadState(b, limits); !errors.Is(err, vclock.ErrMalformed) {
			t.Errorf("%s: got %v, want ErrMalformed", what, err)
		}
	}
	for i := range whole {
		if _, _, err := ReadState(whole[:i], limits); !errors.Is(err, vclock.ErrMalformed) {
			t.Errorf("truncated at %d: got %v, want ErrMalformed", i, err)
		}
	}
}

func TestReadStateDoesNotAliasInput(t *testing.T) {
	b := AppendState(nil, twoVersions())
	s, _, err := ReadState(b, DefaultDecodeLimits())
	if err != nil {
		t.Fatal(err)
	}
	clear(b)
	if !equalStates(s, twoVersions()) {
		t.Errorf("got %+v", s)
	}
}

// A short message with a large count must not cause a large allocation.
func TestReadStateLimitsAllocation(t *testing.T) {
	intervals := binary.AppendUvarint(nil, vclock.MaxEntries)
	versions := binary.AppendUvarint(vclock.Context{}.AppendBinary(nil), uint64(DefaultDecodeLimits().Versions))
	for what, b := range map[string][]byte{"intervals": intervals, "versions": versions} {
		const rounds = 1000
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for range rounds {
			if _, _, err := ReadState(b, DefaultDecodeLimits()); err == nil {
				t.Fatal("ReadState succeeded, want an error")
			}
		}
		runtime.ReadMemStats(&after)
		if each := (after.TotalAlloc - before.TotalAlloc) / rounds; each > 2000 {
			t.Errorf("%s: allocated %d bytes for %d bytes of input", what, each, len(b))
		}
	}
}

func FuzzReadState(f *testing.F) {
	f.Add(AppendState(nil, checkpoints.State{}))
	f.Add(AppendState(nil, twoVersions()))
	f.Add(AppendState(nil, twoVersions().Drop(vclock.Dots(vclock.Dot{Actor: vclock.Actor{1}, Counter: 1}))))
	deleted := value("")
	deleted.Deleted, deleted.At = true, -1
	f.Add(AppendState(nil,
		twoVersions().Write(twoVersions().Context, vclock.Dot{Actor: vclock.Actor{3}, Counter: 9}, deleted)))
	f.Fuzz(func(t *testing.T, data []byte) {
		s, rest, err := ReadState(data, DefaultDecodeLimits())
		if err != nil {
			if !errors.Is(err, vclock.ErrMalformed) {
				t.Errorf("got %v, want ErrMalformed", err)
			}
			return
		}
		read := data[:len(data)-len(rest)]
		if again := AppendState(nil, s); !bytes.Equal(again, read) {
			t.Errorf("%x re-encodes as %x", read, again)
		}
		if joined := s.Join(s); !equalStates(joined, s) {
			t.Errorf("joined with itself: got %+v, want %+v", joined, s)
		}
	})
}

func FuzzReadKey(f *testing.F) {
	f.Add(AppendKey(nil, job))
	f.Add(AppendKey(nil, checkpoints.Key{Lease: "läuft", Name: "~"}))
	f.Fuzz(func(t *testing.T, data []byte) {
		k, rest, err := ReadKey(data)
		if err != nil {
			return
		}
		if again := AppendKey(nil, k); !bytes.Equal(again, data[:len(data)-len(rest)]) ||
			checkpoints.ValidateKey(k) != nil {
			t.Errorf("%x decodes to %+v", data, k)
		}
	})
}
