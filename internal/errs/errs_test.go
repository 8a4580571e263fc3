package errs

import (
	"errors"
	"fmt"
	"io"
	"testing"
)

func TestSplit(t *testing.T) {
	advised := Advise(errors.New("disk full"), "free some space")
	for _, c := range []struct {
		err         error
		cause, next string
	}{
		{errors.New(`lease "a; b" is held`), `lease "a; b" is held`, ""},
		{advised, "disk full", "free some space"},
		{fmt.Errorf("save (%w) twice", advised), "save (disk full) twice", "free some space"},
		{fmt.Errorf("%w: %w", Errorf(nil, "save"), advised), "save: disk full", "free some space"},
		{Errorf(nil, "a (%v), b (%v)", advised, Advise(io.EOF, "retry")), "a (disk full), b (EOF)", "free some space"},
		{Errorf(advised, "other text"), "other text", ""},
		{Advise(advised, "give up"), "disk full", "give up"},
		{Errorf(nil, "%v; give up", advised), "disk full", "free some space"},
		{Errorf(nil, "%.*q is 100%% full; remove %s", 4, "a; b", "c"), `"a; b" is 100% full`, "remove c"},
		{Errorf(nil, "%s", "a; b"), "a; b", ""},
		{Recast(fmt.Errorf("%w: %w", io.EOF, advised), io.EOF, nil), "disk full", "free some space"},
	} {
		if cause, next := Split(c.err); cause != c.cause || next != c.next {
			t.Errorf("Split(%q) = %q, %q, want %q, %q", c.err, cause, next, c.cause, c.next)
		}
	}
}

func TestErrorfMatchesOnlyItsSentinel(t *testing.T) {
	err := Errorf(io.ErrClosedPipe, "cannot read: %v", io.EOF)
	if err.Error() != "cannot read: EOF" || !errors.Is(err, io.ErrClosedPipe) || errors.Is(err, io.EOF) {
		t.Errorf("got %#v", err)
	}
}
