package proof

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
)

var ref = leases.Ref{Name: "nightly", Token: 1<<32 + 1}

// Members of different releases must agree. The expected value is from Python's hmac module.
func TestProofIsFixed(t *testing.T) {
	s := Key{1}.Signer()
	for range 2 {
		if got, want := s.Sign(ref).String(), "ab1d8b4856e98033f0bba87267c3c19c"; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestVerifyAcceptsOnlyTheIssuedProof(t *testing.T) {
	key := NewKey()
	p := key.Signer().Sign(ref)
	for name, c := range map[string]struct{ got, want error }{
		"issued":        {key.Verify(ref, p), nil},
		"no proof":      {key.Verify(ref, leases.Proof{}), leases.ErrInvalid},
		"other name":    {key.Verify(leases.Ref{Name: "weekly", Token: ref.Token}, p), leases.ErrInvalid},
		"other token":   {key.Verify(leases.Ref{Name: ref.Name, Token: ref.Token + 1}, p), leases.ErrInvalid},
		"other cluster": {NewKey().Verify(ref, p), leases.ErrInvalid},
		"no key":        {Key{}.Verify(ref, Key{}.Signer().Sign(ref)), leases.ErrUnavailable},
	} {
		if !errors.Is(c.got, c.want) || strings.Contains(fmt.Sprint(c.got), p.String()) {
			t.Errorf("%s: got %v, want %v without the proof", name, c.got, c.want)
		}
	}
}

func TestKeyIsNotPrinted(t *testing.T) {
	var b strings.Builder
	key := NewKey()
	fmt.Fprintf(&b, "%x %#v %+v ", key, key, struct{ K Key }{key})
	slog.New(slog.NewJSONHandler(&b, nil)).Info("", "key", key)
	if strings.Count(b.String(), redacted) != 4 {
		t.Errorf("got %s, want four placeholders", &b)
	}
}

func BenchmarkSign(b *testing.B) {
	b.ReportAllocs()
	s := NewKey().Signer()
	for b.Loop() {
		s.Sign(ref)
	}
}

func BenchmarkVerify(b *testing.B) {
	b.ReportAllocs()
	key := NewKey()
	p := key.Signer().Sign(ref)
	for b.Loop() {
		if err := key.Verify(ref, p); err != nil {
			b.Fatal(err)
		}
	}
}
