package cosmos

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// session tracks the latest session token of each physical partition. Reads send it so that a
// lagging replica cannot return older data. The Go SDK does not do this itself.
type session struct {
	mu    sync.Mutex // guards the fields below
	parts map[string]string
}

// merge adds a response's session token, a comma-separated list of "range:version#lsn…".
func (s *session) merge(token string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for part := range strings.SplitSeq(token, ",") {
		at, progress, ok := strings.Cut(part, ":")
		if !ok || behind(progress, s.parts[at]) {
			continue
		}
		if s.parts == nil {
			s.parts = map[string]string{}
		}
		s.parts[at] = progress
	}
}

// token returns the session token for a read, or nil before the first response.
func (s *session) token() *string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.parts) == 0 {
		return nil
	}
	var all []string
	for _, at := range slices.Sorted(maps.Keys(s.parts)) {
		all = append(all, at+":"+s.parts[at])
	}
	return new(strings.Join(all, ","))
}

// behind reports whether a is older than b by version and LSN. It is false if either is malformed.
func behind(a, b string) bool {
	va, na, oka := progress(a)
	vb, nb, okb := progress(b)
	return oka && okb && cmp.Or(cmp.Compare(va, vb), cmp.Compare(na, nb)) < 0
}

func progress(text string) (version, lsn int64, ok bool) {
	v, rest, _ := strings.Cut(text, "#")
	n, _, _ := strings.Cut(rest, "#")
	version, errV := strconv.ParseInt(v, 10, 64)
	lsn, errN := strconv.ParseInt(n, 10, 64)
	return version, lsn, errV == nil && errN == nil
}
