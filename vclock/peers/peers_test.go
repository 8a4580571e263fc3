package peers_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/peers"
)

func TestConfirmationNamesRoundTrip(t *testing.T) {
	names := map[string]bool{}
	for _, c := range []peers.Confirmation{peers.TwoSites, peers.Local, peers.All, peers.Auto} {
		got, err := peers.ParseConfirmation(c.String())
		if err != nil || got != c {
			t.Errorf("%v: parsed as %v, %v", c, got, err)
		}
		names[c.String()] = true
	}
	if len(names) != 4 || names["unknown"] {
		t.Errorf("got the names %v, want one for each", names)
	}
	if peers.Confirmation(0) != peers.TwoSites {
		t.Error("the zero Confirmation is not TwoSites")
	}
	if name := (peers.OneSite + 1).String(); name != "unknown" {
		t.Errorf("new confirmation %q must also be added to the wire format", name)
	}
	for _, name := range []string{"", "unknown", "All", "one-site", "two sites", strings.Repeat("x", 1000)} {
		var invalid *leases.InvalidError
		if _, err := peers.ParseConfirmation(name); !errors.As(err, &invalid) || invalid.Want == "" ||
			len(invalid.Value) > 40 {
			t.Errorf("%.20q: got %v, want an error listing the valid values", name, err)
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
