package flagset

import (
	"strings"

	"github.com/spf13/pflag"
)

// Similar returns the names of the flags that begin with name, or are at most two edits away from it.
func Similar(fs *pflag.FlagSet, name string) (names []string) {
	name = strings.ToLower(name)

	fs.VisitAll(func(f *pflag.Flag) {
		if strings.HasPrefix(f.Name, name) || withinEdits(f.Name, name, 2) {
			names = append(names, f.Name)
		}
	})

	return names
}

// withinEdits reports whether n insertions, deletions or replacements are enough to turn a into b.
func withinEdits(a, b string, n int) bool {
	switch {
	case a == "" || b == "":
		return len(a)+len(b) <= n
	case a[0] == b[0]:
		return withinEdits(a[1:], b[1:], n)
	case n == 0:
		return false
	}

	return withinEdits(a[1:], b, n-1) || withinEdits(a, b[1:], n-1) || withinEdits(a[1:], b[1:], n-1)
}

// DidYouMean formats suggestions as a suffix for an error message.
func DidYouMean(suggestions []string) string {
	if len(suggestions) == 0 {
		return ""
	}
	return "; did you mean " + strings.Join(suggestions, " or ") + "?"
}
