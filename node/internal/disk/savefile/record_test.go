package savefile

import (
	"encoding/hex"
	"errors"
	"reflect"
	"testing"

	"github.com/coordd/coordd/internal/state/checkpointsync"
)

func encoded(r Record) (key, value []byte) {
	key = checkpointsync.AppendKey(nil, r.Key)
	return key, encode(r.State)
}

func TestTruncatedRecord(t *testing.T) {
	r := Record{key("a"), state(2, 20)}
	k, v := encoded(r)
	if got, err := decode(k, v); err != nil || !reflect.DeepEqual(got, r) {
		t.Fatalf("got %v, %v, want %v", got, err, r)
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
	if _, err := decode(k, v); !errors.Is(err, ErrVersion) {
		t.Errorf("got %v, want %v", err, ErrVersion)
	}
}

// The format of release 0.1.0.
func TestRecordEncodingIsStable(t *testing.T) {
	k, v := encoded(Record{key("a"), state(1, 2)})
	const want = "0101010000000000000000000000000000000106" + // version; context
		"0101000000000000000000000000000000" + "07" + // one version, its dot
		"0501000000000000000000000000000000" + "0300020000" + "026e31" + "03617773" + "12"
	if got := hex.EncodeToString(v); string(k) != "\x03job\x01a" || got != want {
		t.Errorf("got key %q and\n%s, want\n%s", k, got, want)
	}
}

func FuzzDecode(f *testing.F) {
	k, v := encoded(Record{key("a"), state(2, 20)})
	f.Add(k, v)
	f.Add(k, v[:1])
	f.Fuzz(func(t *testing.T, k, v []byte) {
		r, err := decode(k, v)
		if err != nil {
			return
		}
		if again, value := encoded(r); string(again) != string(k) || string(value[1:]) != string(v[1:]) {
			t.Errorf("%q, %q decode to %v, which encodes differently", k, v, r)
		}
	})
}
