package peers_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/peers"
)

func TestConfirmations(t *testing.T) {
	words := map[string]bool{}
	for _, c := range []peers.Confirmation{peers.TwoSites, peers.Local, peers.All} {
		got, err := peers.ParseConfirmation(c.String())
		if err != nil || got != c {
			t.Errorf("%v: read as %v, %v", c, got, err)
		}
		words[c.String()] = true
	}
	if len(words) != 3 || words["unknown"] {
		t.Errorf("got the words %v, want one for each", words)
	}
	if peers.Confirmation(0) != peers.TwoSites {
		t.Error("what is not said is not two sites")
	}
	if word := (peers.All + 1).String(); word != "unknown" {
		t.Errorf("there is a further confirmation, %q: the wire needs it too", word)
	}
	for _, word := range []string{"", "unknown", "All", "two sites", strings.Repeat("x", 1000)} {
		var invalid *leases.InvalidError
		if _, err := peers.ParseConfirmation(word); !errors.As(err, &invalid) || invalid.Want == "" || len(invalid.Value) > 40 {
			t.Errorf("%.20q: got %v, want it refused with the bounds", word, err)
		}
	}
}

func TestErrorsNameMembers(t *testing.T) {
	for err, want := range map[error]string{
		&peers.UnconfirmedError{Receipt: peers.Receipt{Missing: []string{"n2", "n3"}}}: "n2, n3",
		&peers.UnconfirmedError{}:                         "any other member",
		&peers.BehindError{Missing: []string{"n2", "n3"}}: "n2, n3",
		&peers.BehindError{}:                              "any other member",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%T: got %q, want it to name %s", err, err, want)
		}
		err = fmt.Errorf("wrapped: %w", err)
		if errors.Is(err, peers.ErrUnconfirmed) == errors.Is(err, peers.ErrBehind) {
			t.Errorf("%v: want it to match one sentinel", err)
		}
	}
}
