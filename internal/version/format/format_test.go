package format

import (
	"errors"
	"testing"
)

func TestUnreadableError(t *testing.T) {
	for _, c := range []struct {
		err  UnreadableError
		want string
	}{
		{
			UnreadableError{Format: "log entry", Version: 3, MaxVersion: 1, Since: "0.4.0"},
			"log entry of version 3: this release reads up to 1; upgrade to 0.4.0 or later",
		},
		{
			UnreadableError{Format: "log entry", Version: 3, Since: "0.4.0"},
			"log entry of version 3: not supported by this release; upgrade to 0.4.0 or later",
		},
		{
			UnreadableError{Format: "op of kind 9", Since: "0.4.0"},
			"op of kind 9: not supported by this release; upgrade to 0.4.0 or later",
		},
		{UnreadableError{Format: "op of kind 9"}, "op of kind 9: not supported by this release; upgrade coordd"},
	} {
		if got := c.err.Error(); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
	if err := CheckVersion("lease table", 1, 1, "0.1.0"); err != nil {
		t.Errorf("version 1 of 1: got %v", err)
	}
	err := CheckVersion("lease table", 2, 1, "0.4.0")
	if want := "lease table of version 2: this release reads up to 1; upgrade to 0.4.0 or later"; err == nil ||
		err.Error() != want {
		t.Errorf("version 2 of 1: got %v, want %s", err, want)
	}
	if !errors.Is(err, ErrUnreadable) || errors.Is(err, ErrCorrupt) {
		t.Errorf("%v must match ErrUnreadable, and not ErrCorrupt", err)
	}
}
