package table

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// allOps returns ops of every kind, including extreme field values.
func allOps() []Op { return append(sampleOps(), domainOps()...) }

// domainOps returns the ops in v1-domain.ops.
func domainOps() []Op {
	return []Op{
		delegate(alice, 0), delegate(bob, tokens.Max), reserve(alice, 1, 1), reserve(alice, tokens.Max, MaxBlock),
	}
}

// sampleOps returns the ops in v1-all.ops.
func sampleOps() []Op {
	long := acquire(strings.Repeat("n", leases.MaxName), alice, try1)
	long.Epoch, long.TTL, long.AcquiredAt = math.MaxUint32, maxOpTTL, time.UnixMilli(maxMillis).UTC()
	long.Owner = leases.Owner{
		Label: strings.Repeat("l", leases.MaxLabel), Site: strings.Repeat("s", leases.MaxLabel),
		Host: strings.Repeat("h", leases.MaxLabel), PID: math.MaxUint32,
	}
	long.Attributes = bytes.Repeat([]byte{0xff}, leases.MaxAttributes)
	return []Op{
		bootstrap(1), with(bootstrap(math.MaxUint32), func(op *Op) { op.InitialVoters = math.MaxUint32 }), bump(0),
		bump(tokens.MaxEpoch),
		acquire("job", alice, try1),
		{Kind: KindAcquire, Name: "j", Session: alice, Attempt: try1, TTL: time.Millisecond},
		long,
		withdraw("job", alice, try1), release("job", alice, 1), release("job", alice, tokens.Max), expire("job", 127),
		expire("job", 128),
		breakOp("job", 127), breakNow("job", tokens.Max),
		transfer(bob, 1, acquire("job", alice, try1)), transfer(bob, tokens.Max, long),
		{
			Kind: KindTransfer, Name: "j", Session: alice, Token: 128, Successor: bob, Attempt: try2,
			TTL: time.Millisecond,
		},
		with(bootstrap(1), func(op *Op) {
			op.Shards = leases.Shards{Count: leases.MaxShards, Bytes: leases.MinShardBytes}
		}),
		adopt(1, leases.Shards{Count: 1, Bytes: leases.MaxShardBytes}), importAll(2, 0),
		importAll(math.MaxUint32, math.MaxUint32),
		part(2), part(3, sampleLeases()...), part(math.MaxUint32, longLease()),
		with(expire("job", 128), func(op *Op) { op.Stamp = math.MaxUint64 }),
		renew("job", alice, tokens.Max), reclaim(acquire("job", alice, leases.ID{}), 127),
		reclaim(with(long, func(op *Op) { op.Attempt = leases.ID{} }), tokens.Max),
	}
}

// sampleLeases returns leases for an import.
func sampleLeases() []*leases.Lease {
	return []*leases.Lease{
		{
			Name: "job", Session: alice, Attempt: try1, Token: token(1), TTL: 15 * time.Second,
			Owner:      leases.Owner{Label: "billing", Host: "host7"},
			Attributes: []byte("v=1"), AcquiredAt: noon,
		},
		{Name: "reclaimed", Session: bob, Token: token(2), TTL: time.Millisecond},
		{Name: "broken", Session: bob, Attempt: try2, Token: token(3), TTL: maxOpTTL, Broken: true},
	}
}

// longLease returns a lease of the maximum size.
func longLease() *leases.Lease {
	return &leases.Lease{
		Name: strings.Repeat("n", leases.MaxName), Session: alice, Attempt: try1, Token: tokens.Max, TTL: maxOpTTL,
		Broken: true,
		Owner: leases.Owner{
			Label: strings.Repeat("l", leases.MaxLabel), Site: strings.Repeat("s", leases.MaxLabel),
			Host: strings.Repeat("h", leases.MaxLabel), PID: math.MaxUint32,
		},
		Attributes: bytes.Repeat([]byte{0xff}, leases.MaxAttributes), AcquiredAt: time.UnixMilli(maxMillis).UTC(),
	}
}

func TestOpRoundTrip(t *testing.T) {
	var all []byte
	for _, want := range allOps() {
		b := AppendOp([]byte("before"), want)
		got, rest, err := DecodeOp(append(b, "after"...)[len("before"):])
		if err != nil || string(rest) != "after" || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %q, %v, want %+v", got, rest, err, want)
		}
		all = AppendOp(all, want)
	}
	for _, want := range allOps() {
		var got Op
		var err error
		if got, all, err = DecodeOp(all); err != nil || !reflect.DeepEqual(got, want) {
			t.Fatalf("concatenated ops: got %+v, %v, want %+v", got, err, want)
		}
	}
	if len(all) != 0 {
		t.Errorf("got %d bytes left", len(all))
	}
}

func TestUnusedOpFieldsAreNotEncoded(t *testing.T) {
	for _, want := range allOps() {
		full := acquire("job", bob, try2)
		full.Token, full.Successor, full.Now, full.Stamp, full.Cluster, full.InitialVoters = 7, bob, true, 9, cluster, 9
		full.Shards, full.Leases, full.Count = leases.Shards{Count: 7, Bytes: 2048}, sampleLeases(), 9
		got, wanted := reflect.ValueOf(&full).Elem(), reflect.ValueOf(want)
		for i := range got.NumField() { // overlay the fields that want sets
			if f := wanted.Field(i); !f.IsZero() {
				got.Field(i).Set(f)
			}
		}
		switch want.Kind {
		case KindAcquire, KindTransfer, KindReclaim, KindDelegate:
			continue // these kinds use even their zero fields
		case KindBootstrap:
			full.Shards = want.Shards
		case KindExpire:
			full.Stamp = want.Stamp
		case KindBreak:
			full.Now = want.Now
		case KindImportPart:
			full.Leases = want.Leases
		case KindImport:
			full.Count = want.Count
		}
		full.Epoch = want.Epoch
		if a, b := AppendOp(nil, full), AppendOp(nil, want); !bytes.Equal(a, b) {
			t.Errorf("%v: got %x, want %x", want.Kind, a, b)
		}
	}
}

func TestAppendOpPanicsOnInvalidOp(t *testing.T) {
	defer func() {
		if got, want := recover(), `table: invalid name "0 bytes": want 1 to 512 bytes`; got != want {
			t.Errorf("got %v, want the panic %s", got, want)
		}
	}()
	AppendOp(nil, acquire("", alice, try1))
}

// body frames an op's body by hand.
func body(kind Kind, parts ...any) []byte {
	var b []byte
	for _, p := range parts {
		switch p := p.(type) {
		case int:
			b = binary.AppendUvarint(b, uint64(p))
		case string:
			b = append(b, p...)
		case leases.ID:
			b = append(b, p[:]...)
		}
	}
	return binenc.AppendBytes([]byte{byte(kind)}, b)
}

func TestDecodeOpRejectsCorruptInput(t *testing.T) {
	id := leases.ID{1}
	for _, c := range []struct {
		name string
		in   []byte
		want string
	}{
		{"nothing", nil, "kind 0: corrupt: truncated kind"},
		{"no length", []byte{byte(KindBump)}, "bump: corrupt: truncated body length"},
		{"no body", []byte{byte(KindBump), 0}, "bump: corrupt: truncated epoch"},
		{"truncated body", []byte{byte(KindBump), 2, 1}, "bump: corrupt: truncated body"},
		{"truncated number", body(KindBump, "\x80"), "bump: corrupt: truncated epoch"},
		{"overlong varint", body(KindBump, "\x81\x00"), "bump: corrupt: epoch is not a canonical varint"},
		{
			"a number beyond 64 bits", body(KindBump, "\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02"),
			"bump: corrupt: epoch is not a canonical varint",
		},
		{
			"unterminated varint", body(KindBump, strings.Repeat("\xff", 20)),
			"bump: corrupt: epoch is not a canonical varint",
		},
		{
			"an epoch beyond 32 bits", body(KindBump, math.MaxUint32+1),
			"bump: corrupt: epoch 4294967296 exceeds the limit of 4294967295",
		},
		{"overlong length", []byte{byte(KindBump), 0x81, 0, 1}, "bump: corrupt: body length is not a canonical varint"},
		{
			"a body that is too long", binenc.AppendBytes([]byte{byte(KindBump)}, make([]byte, 4097)),
			"bump: corrupt: body length 4097 exceeds the limit of 4096",
		},
		{
			"huge length", binary.AppendUvarint([]byte{byte(KindBump)}, math.MaxUint64),
			"bump: corrupt: body length 18446744073709551615 exceeds the limit of 4096",
		},
		{"trailing bytes", body(KindBump, 1, 1), "bump: corrupt: 1 trailing bytes"},
		{"truncated id", body(KindBootstrap, 1, "123"), "bootstrap: corrupt: truncated cluster"},
		{
			"no cluster", body(KindBootstrap, 1, leases.ID{}, 1, 0, 0),
			`bootstrap: corrupt: invalid cluster "none": want 16 bytes that are not all zero`,
		},
		{
			"too many shards", body(KindBootstrap, 1, id, 1, 4097, 1024),
			`bootstrap: corrupt: invalid shards "4097": want 1 to 4096`,
		},
		{
			"shard size without a count", body(KindBootstrap, 1, id, 1, 0, 1024),
			`bootstrap: corrupt: invalid shards "0": want 1 to 4096`,
		},
		{
			"shards that are too small", body(KindAdopt, 1, 1, 1023),
			`adopt: corrupt: invalid shard bytes "1023": want 1024 to 262144`,
		},
		{
			"shards that are too large", body(KindAdopt, 1, 1, 262145),
			`adopt: corrupt: invalid shard bytes "262145": want 1024 to 262144`,
		},
		{"no shards", body(KindAdopt, 1, 0, 0), `adopt: corrupt: invalid shards "0": want 1 to 4096`},
		{"no count", body(KindImport, 1), "import: corrupt: truncated count"},
		{
			"part with too many leases", body(KindImportPart, 2, 129),
			"import part: corrupt: number of leases 129 exceeds the limit of 128",
		},
		{"part with too few leases", body(KindImportPart, 2, 1), "import part: corrupt: truncated name length"},
		{
			"a part that is too long", binenc.AppendBytes([]byte{byte(KindImportPart)}, make([]byte, 256<<10+1)),
			"import part: corrupt: body length 262145 exceeds the limit of 262144",
		},
		{
			"part with no session", body(KindImportPart, 2, 1, 1, "n", leases.ID{}, id, 1, 1, 0, 0, 0, 0, 0, 0, 0),
			`import part: corrupt: invalid session "none": want 16 bytes that are not all zero`,
		},
		{
			"part with trailing bytes", body(KindImportPart, 2, 1, 1, "n", id, id, 1, 1, 0, 0, 0, 0, 0, 0, 0, 1),
			"import part: corrupt: 1 trailing bytes",
		},
		{
			"no token to renew", body(KindRenew, 1, 1, "n", id, 0),
			`renew: corrupt: invalid token "0": want 1 to 9007199254740991`,
		},
		{
			"no token to reclaim", body(KindReclaim, 1, 1, "n", id, 0, 1, 0, 0, 0, 0, 0, 0),
			`reclaim: corrupt: invalid token "0": want 1 to 9007199254740991`,
		},
		{
			"no ttl to reclaim", body(KindReclaim, 1, 1, "n", id, 1, 0, 0, 0, 0, 0, 0, 0),
			`reclaim: corrupt: invalid ttl "0s": want whole milliseconds up to 1193h2m47.295s`,
		},
		{"no stamp", body(KindExpire, 1, 1, "n", 1), "expire: corrupt: truncated stamp"},
		{"no name", body(KindExpire, 1, 0, "", 1, 0), `expire: corrupt: invalid name "0 bytes": want 1 to 512 bytes`},
		{
			"a name that is too long", body(KindExpire, 1, 513, strings.Repeat("n", 513), 1),
			"expire: corrupt: name length 513 exceeds the limit of 512",
		},
		{
			"no token", body(KindExpire, 1, 1, "n", 0, 0),
			`expire: corrupt: invalid token "0": want 1 to 9007199254740991`,
		},
		{
			"a token beyond 53 bits", body(KindExpire, 1, 1, "n", 1<<53),
			"expire: corrupt: token 9007199254740992 exceeds the limit of 9007199254740991",
		},
		{
			"no attempt", body(KindWithdraw, 1, 1, "n", id, leases.ID{}),
			`withdraw: corrupt: invalid attempt "none": want 16 bytes that are not all zero`,
		},
		{
			"no ttl", body(KindAcquire, 1, 1, "n", id, id, 0, 0, 0, 0, 0, 0, 0),
			`acquire: corrupt: invalid ttl "0s": want whole milliseconds up to 1193h2m47.295s`,
		},
		{
			"a ttl beyond 32 bits", body(KindAcquire, 1, 1, "n", id, id, 1<<32, 0, 0, 0, 0, 0, 0),
			"acquire: corrupt: ttl 4294967296 exceeds the limit of 4294967295",
		},
		{
			"a label that is too long", body(KindAcquire, 1, 1, "n", id, id, 1, 129, strings.Repeat("l", 129), 0, 0, 0,
				0, 0), "acquire: corrupt: owner label length 129 exceeds the limit of 128",
		},
		{
			"a time after 9999", body(KindAcquire, 1, 1, "n", id, id, 1, 0, 0, 0, 0, 0, maxMillis+1),
			"acquire: corrupt: timestamp 253402300800000 exceeds the limit of 253402300799999",
		},
		{"invalid flag", body(KindBreak, 1, 1, "n", 1, 2), "break: corrupt: now flag 2 exceeds the limit of 1"},
		{"no flag", body(KindBreak, 1, 1, "n", 1), "break: corrupt: truncated now flag"},
		{"bytes after the flag", body(KindBreak, 1, 1, "n", 1, 1, 1), "break: corrupt: 1 trailing bytes"},
		{
			"a break with no token", body(KindBreak, 1, 1, "n", 0, 1),
			`break: corrupt: invalid token "0": want 1 to 9007199254740991`,
		},
		{
			"no successor", body(KindTransfer, 1, 1, "n", id, 1, leases.ID{}, id, 1, 0, 0, 0, 0, 0, 0),
			`transfer: corrupt: invalid successor "none": want 16 bytes that are not all zero`,
		},
		{"truncated successor", body(KindTransfer, 1, 1, "n", id, 1, "123"), "transfer: corrupt: truncated successor"},
		{
			"transfer with no attempt", body(KindTransfer, 1, 1, "n", id, 1, id, leases.ID{}, 1, 0, 0, 0, 0, 0, 0),
			`transfer: corrupt: invalid attempt "none": want 16 bytes that are not all zero`,
		},
		{
			"transfer with no ttl", body(KindTransfer, 1, 1, "n", id, 1, id, id, 0, 0, 0, 0, 0, 0, 0),
			`transfer: corrupt: invalid ttl "0s": want whole milliseconds up to 1193h2m47.295s`,
		},
	} {
		op, rest, err := DecodeOp(c.in)
		if !errors.Is(err, format.ErrCorrupt) || errors.Is(err, format.ErrUnreadable) ||
			!strings.HasSuffix(err.Error(), c.want) {
			t.Errorf("%s: got %v, want ErrCorrupt, …%s", c.name, err, c.want)
		}
		if !reflect.DeepEqual(op, Op{}) || rest != nil {
			t.Errorf("%s: got %+v, %x along with the error", c.name, op, rest)
		}
	}
}

func TestDecodeOpReportsUnknownKind(t *testing.T) {
	for _, in := range [][]byte{{0}, {byte(KindReserve) + 1}, {255, 1, 2, 3}} {
		_, _, err := DecodeOp(in)
		var unreadable *format.UnreadableError
		if !errors.As(err, &unreadable) || !errors.Is(err, format.ErrUnreadable) || errors.Is(err, format.ErrCorrupt) {
			t.Errorf("%x: got %v, want an *UnreadableError", in, err)
		}
		if want := fmt.Sprintf("op of kind %d: not supported by this release; upgrade coordd",
			in[0]); err.Error() != want {
			t.Errorf("%x: got %q, want %q", in, err, want)
		}
	}
}

func TestDecodeOpRejectsTruncation(t *testing.T) {
	for _, op := range allOps() {
		b := AppendOp(nil, op)
		for n := range len(b) {
			if _, _, err := DecodeOp(b[:n]); !errors.Is(err, format.ErrCorrupt) {
				t.Fatalf("%v, %d of %d bytes: got %v, want ErrCorrupt", op.Kind, n, len(b), err)
			}
		}
	}
}

func TestHeaderRoundTripAndErrors(t *testing.T) {
	for _, c := range []struct {
		version uint32
		since   string
	}{
		{1, format.FirstRelease},
		{127, "1.0.0-rc.1+build"},
		{128, "1"},
		{math.MaxUint32, strings.Repeat("9", maxSince)},
	} {
		b := AppendHeader(nil, 'T', c.version, c.since)
		if len(b) > maxHeader {
			t.Errorf("version %d, release %s: got %d bytes, want at most %d", c.version, c.since, len(b), maxHeader)
		}
		version, since, rest, err := ReadHeader(append(b, "after"...), 'T')
		if err != nil || version != c.version || since != c.since || string(rest) != "after" {
			t.Errorf("got %d, %q, %q, %v, want %d, %q", version, since, rest, err, c.version, c.since)
		}
		for n := range len(b) {
			if _, _, _, err := ReadHeader(b[:n], 'T'); !errors.Is(err, format.ErrCorrupt) {
				t.Errorf("%d of %d bytes: got %v, want ErrCorrupt", n, len(b), err)
			}
		}
	}
	for in, want := range map[string]string{
		"L\x01\x011":                          "header: corrupt: magic byte is 0x4c, expected 0x54",
		"T\x00\x011":                          `header: corrupt: invalid version 0 or release "1"`,
		"T\x01\x00":                           `header: corrupt: invalid version 1 or release ""`,
		"T\x01\x01\n":                         `header: corrupt: invalid version 1 or release "\n"`,
		"T\x81\x00\x011":                      "header: corrupt: version is not a canonical varint",
		"T\x80\x80\x80\x80\x10\x011":          "header: corrupt: version 4294967296 exceeds the limit of 4294967295",
		"T\x01\x21" + strings.Repeat("1", 33): "header: corrupt: release length 33 exceeds the limit of 32",
		"T\x01\xff\xff\xff\xff\xff\xff\xff\xff7": "header: corrupt: release length 4035225266123964415 exceeds " +
			"the limit of 32",
	} {
		_, _, _, err := ReadHeader([]byte(in), 'T')
		if !errors.Is(err, format.ErrCorrupt) || err.Error() != want {
			t.Errorf("%q: got %v, want %s", in, err, want)
		}
	}
}

func TestAppendHeaderPanics(t *testing.T) {
	for _, c := range []struct {
		version uint32
		since   string
	}{{0, "1"}, {1, ""}, {1, "1 2"}, {1, strings.Repeat("1", 33)}} {
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("version %d, release %q: got no panic", c.version, c.since)
				}
			}()
			AppendHeader(nil, 'T', c.version, c.since)
		}()
	}
}

// These bytes are stored in Raft logs. Changing them requires a new feature level.
func TestOpEncodingIsFixed(t *testing.T) {
	id := strings.Repeat("00", 15)
	for _, c := range []struct {
		op   Op
		want string
	}{
		{bootstrap(1), "01" + "14" + "01" + "c1" + id + "03" + "0000"},
		{
			with(bootstrap(1), func(op *Op) { op.Shards = leases.Shards{Count: 256, Bytes: 65536} }),
			"01" + "17" + "01" + "c1" + id + "03" + "8002" + "808004",
		},
		{
			acquire("job", alice, try1),
			"02" + "44" + "01" + "036a6f62" + "a1" + id + id + "01" + "9875" + "0762696c6c696e67" + "03617773" +
				"05686f737437" + "0c" + "03763d31" + "809494caca33",
		},
		{withdraw("job", alice, try1), "03" + "25" + "01" + "036a6f62" + "a1" + id + id + "01"},
		{release("job", alice, token(1)), "04" + "1a" + "01" + "036a6f62" + "a1" + id + "8180808010"},
		{expire("job", token(1)), "05" + "0b" + "01" + "036a6f62" + "8180808010" + "00"},
		{bump(300), "06" + "02" + "ac02"},
		{breakOp("job", token(1)), "07" + "0b" + "01" + "036a6f62" + "8180808010" + "00"},
		{breakNow("job", token(1)), "07" + "0b" + "01" + "036a6f62" + "8180808010" + "01"},
		{
			transfer(bob, token(1), acquire("job", alice, try1)),
			"08" + "59" + "01" + "036a6f62" + "b0" + id + "8180808010" + "a1" + id + id + "01" + "9875" +
				"0762696c6c696e67" + "03617773" + "05686f737437" + "0c" + "03763d31" + "809494caca33",
		},
		{
			part(2, sampleLeases()[0], sampleLeases()[1]), "09" + "7f" + "02" + "02" +
				"036a6f62" + "a1" + id + id + "01" + "8180808010" + "9875" + "0762696c6c696e67" + "00" +
				"05686f737437" + "00" + "03763d31" + "809494caca33" + "00" +
				"097265636c61696d6564" + "b0" + id + "00" + id + "8280808010" + "01" + "00" + "00" + "00" + "00" +
				"00" + "00" + "00",
		},
		{importAll(2, 300), "0a" + "03" + "02" + "ac02"},
		{adopt(1, leases.Shards{Count: 256, Bytes: 65536}), "0b" + "06" + "01" + "8002" + "808004"},
		{renew("job", alice, token(1)), "0c" + "1a" + "01" + "036a6f62" + "a1" + id + "8180808010"},
		{
			reclaim(acquire("job", alice, try1), token(1)),
			"0d" + "39" + "01" + "036a6f62" + "a1" + id + "8180808010" + "9875" + "0762696c6c696e67" + "03617773" +
				"05686f737437" + "0c" + "03763d31" + "809494caca33",
		},
		{
			delegate(alice, token(1)),
			"0e" + "48" + "01" + "024064" + "a1" + id + id + "01" + "8180808010" + "9875" + "0762696c6c696e67" +
				"03617773" + "05686f737437" + "0c" + "03763d31" + "809494caca33",
		},
		{reserve(alice, token(1), 300), "0f" + "1b" + "01" + "024064" + "a1" + id + "8180808010" + "ac02"},
	} {
		if got := hex.EncodeToString(AppendOp(nil, c.op)); got != c.want {
			t.Errorf("%v: got %s, want %s", c.op.Kind, got, c.want)
		}
	}
}

func FuzzDecodeOp(f *testing.F) {
	for _, op := range allOps() {
		f.Add(AppendOp(nil, op))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		op, rest, err := DecodeOp(b)
		if err != nil {
			if errors.Is(err, format.ErrCorrupt) == errors.Is(err, format.ErrUnreadable) {
				t.Fatalf("got %v, want one of ErrCorrupt and ErrUnreadable", err)
			}
			return
		}
		if err := op.Validate(); err != nil {
			t.Fatalf("decoded an invalid op: %v", err)
		}
		if again := AppendOp(nil, op); !bytes.Equal(again, b[:len(b)-len(rest)]) {
			t.Fatalf("%x is %+v, whose encoding is %x", b, op, again)
		}
		table, r := effect(op)
		if want := outcomeOf(op); r.Outcome != want {
			t.Fatalf("%+v: got %v, want %v", op, r.Outcome, want)
		}
		// any valid op must survive a snapshot
		if _, err := Read(rules.Set{}, bytes.NewReader(encoded(t, table))); err != nil {
			t.Fatalf("a table with %+v cannot be read: %v", op, err)
		}
	})
}

// effect applies op to a table that holds the lease that op refers to.
func effect(op Op) (*Table, Result) {
	table := New(rules.Set{})
	apply(table, bootstrap(1))
	if op.Kind == KindDelegate {
		op.Token = 0
	} else if op.Kind != KindAcquire {
		held := acquire(op.Name, op.Session, op.Attempt)
		if held.Session.IsZero() {
			held.Session = alice
		}
		if held.Attempt.IsZero() {
			held.Attempt = try1
		}
		if leases.IsDomain(op.Name) {
			held.Kind = KindDelegate
		}
		table.Apply(held)
		op.Token, op.Stamp = token(1), 0
	}
	if op.Kind != KindImportPart && op.Kind != KindImport {
		op.Epoch = 1
	}
	return table, table.Apply(op)
}

// outcomeOf returns the expected outcome of effect.
func outcomeOf(op Op) Outcome {
	switch op.Kind {
	case KindBootstrap, KindBump:
		return StaleEpoch // the table is already in epoch 1
	case KindImportPart, KindImport:
		return importOf(op)
	case KindAdopt:
		return Adopted
	case KindRenew, KindReclaim:
		return Ignored // these apply only to shards
	}
	switch {
	case !appliesToName(op):
		return Ignored
	case op.Kind == KindAcquire, op.Kind == KindDelegate:
		return Granted
	case op.Kind == KindReserve:
		return Reserved
	case op.Kind == KindBreak && !op.Now:
		return Broken
	case op.Kind == KindTransfer:
		return Transferred
	default:
		return Freed
	}
}

func importOf(op Op) Outcome {
	switch {
	case op.Epoch <= 1:
		return StaleEpoch
	case op.Epoch > tokens.MaxEpoch:
		return TokensExhausted
	case op.Kind == KindImport && op.Count > 0:
		return Mismatch // nothing is staged
	case op.Kind == KindImport:
		return Imported
	case slices.ContainsFunc(op.Leases, func(l *leases.Lease) bool {
		return reservedName(l.Name) || l.Token.Epoch() >= op.Epoch
	}):
		return Ignored
	default:
		return Staged
	}
}

func TestLargestImportPartFitsLimit(t *testing.T) {
	op := part(math.MaxUint32)
	for range MaxPart {
		op.Leases = append(op.Leases, longLease())
	}
	b := AppendOp(nil, op)
	got, _, err := DecodeOp(b)
	if err != nil || !reflect.DeepEqual(got, op) || len(b) > maxPart*3/4 {
		t.Errorf("%d bytes: got %v, want at most %d and the same op", len(b), err, maxPart*3/4)
	}
	op.Leases = append(op.Leases, longLease())
	if err := op.Validate(); err == nil || err.Error() != `invalid leases "129": want at most 128` {
		t.Errorf("one more: got %v", err)
	}
}
