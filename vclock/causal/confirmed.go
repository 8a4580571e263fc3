package causal

import "slices"

// maxSpans limits the confirmation history. Each gap is a run of messages that all peers missed.
const maxSpans = 1024

// spans is a set of counters.
type spans []span // sorted and non-adjacent

type span struct{ from, to uint64 } // inclusive

// with adds n. Above maxSpans, it discards the lowest spans.
func (s spans) with(n span) spans {
	if n.from > n.to {
		return s
	}

	i := slices.IndexFunc(s, func(o span) bool { return o.to+1 >= n.from })
	if i < 0 {
		s = append(s, n)
		return s[max(0, len(s)-maxSpans):]
	}

	end := i
	for ; end < len(s) && s[end].from <= n.to+1; end++ {
		n.from, n.to = min(n.from, s[end].from), max(n.to, s[end].to)
	}

	s = slices.Replace(s, i, end, n)
	return s[max(0, len(s)-maxSpans):]
}

func (s spans) has(n uint64) bool {
	return slices.ContainsFunc(s, func(o span) bool { return o.from <= n && n <= o.to })
}
