package savefile

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"reflect"
	"testing"

	"github.com/coordd/coordd/internal/checkpointsync"
)

func encoded(r Record) (key, value []byte) {
	key = checkpointsync.AppendKey(nil, r.Key)
	return key, encode(key, r.State)
}

// Every single-bit flip in the key or the value is detected.
func TestDamagedRecord(t *testing.T) {
	r := Record{key("a"), state(2, 20)}
	k, v := encoded(r)
	if got, err := decode(k, v); err != nil || !reflect.DeepEqual(got, r) {
		t.Fatalf("got %v, %v, want %v", got, err, r)
	}
	for _, part := range [][]byte{k, v} {
		for i := range 8 * len(part) {
			part[i/8] ^= 1 << (i % 8)
			if _, err := decode(k, v); err == nil || errors.Is(err, ErrVersion) {
				t.Errorf("with bit %d flipped: got %v, want a corruption error", i, err)
			}
			part[i/8] ^= 1 << (i % 8)
		}
	}
	for n := range v {
		if _, err := decode(k, v[:n]); err == nil {
			t.Errorf("the first %d bytes were read", n)
		}
	}
}

func TestNewerRecord(t *testing.T) {
	k, v := encoded(Record{key("a"), state(1, 1)})
	v[0] = version + 1
	binary.BigEndian.PutUint32(v[1:], sum(k, v))
	if _, err := decode(k, v); !errors.Is(err, ErrVersion) {
		t.Errorf("got %v, want %v", err, ErrVersion)
	}
}

// The format of release 0.1.0.
func TestRecordEncodingIsStable(t *testing.T) {
	k, v := encoded(Record{key("a"), state(1, 2)})
	const want = "01b141c6a101010000000000000000000000000000000106" + // head; context
		"0101000000000000000000000000000000" + "07" + // one version, its dot
		"0501000000000000000000000000000000" + "0300020000" + "026e31" + "03617773" + "12"
	if got := hex.EncodeToString(v); string(k) != "\x03job\x01a" || got != want {
		t.Errorf("got key %q and\n%s, want\n%s", k, got, want)
	}
}

func FuzzDecode(f *testing.F) {
	k, v := encoded(Record{key("a"), state(2, 20)})
	f.Add(k, v)
	f.Add(k, v[:headSize])
	f.Fuzz(func(t *testing.T, k, v []byte) {
		if len(v) >= headSize { // past the checksum
			v = append([]byte(nil), v...)
			binary.BigEndian.PutUint32(v[1:], sum(k, v))
		}
		r, err := decode(k, v)
		if err != nil {
			return
		}
		if again, value := encoded(r); string(again) != string(k) || string(value[headSize:]) != string(v[headSize:]) {
			t.Errorf("%q, %q decode to %v, which encodes differently", k, v, r)
		}
	})
}
