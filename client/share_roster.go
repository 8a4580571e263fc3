package client

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// The callers of Share coordinate only through ordinary leases:
//
//	orders/parts/7                part 7
//	orders/parts/callers/24/ID    a caller that divides the work into 24 parts
//	orders/parts/established/ID   that caller has run for establishTime
//
// Each caller lists them, and computes its own quota. Only the parts' leases provide exclusion, so
// callers with different lists can at worst leave a part idle, or move it once more than necessary.

// shareNames builds the names of those leases.
type shareNames struct {
	name  string
	parts int
}

func (n shareNames) prefix() string       { return n.name + "/parts/" }
func (n shareNames) part(part int) string { return n.prefix() + strconv.Itoa(part) }

func (n shareNames) caller(id string) string {
	return n.prefix() + "callers/" + strconv.Itoa(n.parts) + "/" + id
}

func (n shareNames) established(id string) string { return n.prefix() + "established/" + id }

// roster is one list of those leases. It is not modified after newRoster.
type roster struct {
	at      leases.Position // to watch from
	parts   int
	holders map[int]leases.State // by part

	callers     []string // IDs, oldest first
	established []string // some of callers, in the order in which they became established

	conflict error // a caller has another number of parts; otherwise nil
}

func newRoster(names shareNames, held []leases.State, at leases.Position) *roster {
	r := &roster{at: at, parts: names.parts, holders: map[int]leases.State{}}

	// All callers see the same times, so a wrong clock only changes who gets the remainder.
	slices.SortFunc(held, func(a, b leases.State) int {
		return cmp.Or(a.AcquiredAt.Compare(b.AcquiredAt), cmp.Compare(a.Name, b.Name))
	})

	for _, l := range held {
		fields := strings.Split(strings.TrimPrefix(l.Name, names.prefix()), "/")

		switch {
		case len(fields) == 1:
			if part, err := strconv.Atoi(fields[0]); err == nil && l.Name == names.part(part) {
				r.holders[part] = l
			}
		case len(fields) == 2 && fields[0] == "established":
			r.established = append(r.established, fields[1])
		case len(fields) == 3 && l.Name == names.caller(fields[2]):
			r.callers = append(r.callers, fields[2])
		case len(fields) == 3 && fields[0] == "callers":
			r.conflict = errs.Errorf(leases.ErrInvalid,
				"cannot share %q in %d parts, because %v shares it in %s: use that number, or stop all callers first",
				names.name, names.parts, l.Owner, fields[1])
		}
	}

	r.established = slices.DeleteFunc(r.established, func(id string) bool { return !slices.Contains(r.callers, id) })

	return r
}

// quota says how many parts a caller should hold.
type quota struct {
	least int // it takes free parts up to this number
	most  int // it gives up those beyond this one
	first int // the part at which it starts to look, so that callers seldom compete
}

// quotaOf divides the parts among the established callers or, if there are none, among all. The oldest
// get the remainder, so that a new caller moves as few parts as possible. A caller that is not
// established gives up nothing, because its successor might not last.
func (r *roster) quotaOf(id string) quota {
	group := r.established
	if len(group) == 0 {
		group = r.callers
	}

	rank := slices.Index(group, id)
	if rank < 0 {
		return quota{most: r.parts}
	}

	q := quota{least: r.parts / len(group), most: r.parts, first: rank * r.parts / len(group)}
	if rank < r.parts%len(group) {
		q.least++
	}
	if len(r.established) > 0 {
		q.most = q.least
	}

	return q
}

// free returns the parts without a holder, in order from first.
func (r *roster) free(first int) (parts []int) {
	for i := range r.parts {
		part := (first + i) % r.parts
		if _, held := r.holders[part]; !held {
			parts = append(parts, part)
		}
	}

	return parts
}
