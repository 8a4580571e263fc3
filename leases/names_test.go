package leases

import (
	"testing"
)

func TestChangeNames(t *testing.T) {
	for k, want := range map[ChangeKind]string{
		ChangeGranted: "granted", ChangeReleased: "released", ChangeExpired: "expired", ChangeWithdrawn: "withdrawn",
		ChangeBroken: "broken", ChangeTransferred: "transferred", 0: "change 0", ChangeTransferred + 1: "change 7",
	} {
		text, err := k.MarshalText()
		if k.String() != want || string(text) != want || err != nil {
			t.Errorf("%d: got %v, %s, %v, want %s", uint8(k), k, text, err, want)
		}
	}
	if got := (Position{Epoch: 3, Revision: 1 << 40}).String(); got != "3/1099511627776" {
		t.Errorf("position: got %s", got)
	}
}

func TestTokenStateString(t *testing.T) {
	for s, want := range map[TokenState]string{
		0: "token state 0", TokenHeld: "held", TokenSuperseded: "superseded", TokenEnded: "ended",
		TokenNeverIssued: "never", 5: "token state 5",
	} {
		text, err := s.MarshalText()
		if s.String() != want || string(text) != want || err != nil {
			t.Errorf("%d: got %q and %q, %v, want %q", s, s, text, err, want)
		}
	}
}
