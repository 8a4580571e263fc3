// Stock is a story of two shops, each at a site of its own, that sell from one stock, also
// while the sites do not hear each other. It shows what is saved twice then, how readers
// choose among the two versions, each by a policy of its own, and how one of them settles
// it. All of it runs in this process: what the members do is package checkpoints, as in a
// cluster.
package main

import (
	"fmt"
	"io"
	"os"

	"github.com/coordd/coordd/vclock/checkpoints"
)

// key is the checkpoint of the lease under which the shops sell.
var key = checkpoints.Key{Lease: "stock", Name: "checkpoint"}

// pieces are in stock at the beginning.
const pieces = 10

func main() {
	if err := tell(os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "stock:", err)
		os.Exit(1)
	}
}

// tell tells the story as it happens.
func tell(w io.Writer) error {
	c := newCluster()
	if err := c.connect(); err != nil {
		return err
	}
	fmt.Fprintf(w, "%d pieces are in stock, and a shop at each site sells them. East holds the lease, under token 5.\n", pieces)
	east, err := c.open(c.east, 5)
	if err != nil {
		return err
	}
	sell(w, east, "Ann", 3)

	c.cut()
	fmt.Fprint(w, "\nThe sites do not hear each other any more. East holds the lease still.\n")
	sell(w, east, "Bob", 4)
	fmt.Fprint(w, "Its lease cannot be renewed, and ends. West is granted it, under token 7, and reads all that was confirmed.\n")
	west, err := c.open(c.west, 7)
	if err != nil {
		return err
	}
	sell(w, west, "Cid", 5)

	if err := c.connect(); err != nil {
		return err
	}
	fmt.Fprint(w, "\nThe sites hear each other again. Both members have both versions:\n")
	for _, v := range c.east.read(key).Choose(checkpoints.KeepAll()) {
		version(w, v)
	}
	fmt.Fprint(w, "The shop of east, which has slept over the end of its lease, is told so:\n")
	sell(w, east, "Dan", 1)

	fmt.Fprint(w, "\nEach reader chooses, by a policy of its own:\n")
	choices(w, c.west.read(key))
	fmt.Fprint(w, "Nothing of that is stored: the next reader may choose otherwise.\n")
	return settleUp(w, c, west)
}

// choices shows what readers make of the same versions.
func choices(w io.Writer, seen checkpoints.View) {
	for _, reader := range []struct {
		who    string
		policy checkpoints.Policy
	}{
		{"the highest token", checkpoints.HighestToken()},
		{"the site east before others", checkpoints.PreferSites("east")},
		{"merge", checkpoints.Merge(merge)},
		{"ask a person", checkpoints.KeepAll()},
	} {
		fmt.Fprintf(w, "  %-30s", reader.who+":")
		for i, v := range seen.Choose(reader.policy) {
			if i > 0 {
				fmt.Fprintf(w, "  %-30s", "")
			}
			fmt.Fprintln(w, decode(v.Value.Data))
		}
	}
}

// settleUp ends the conflict, as the holder: it puts what the two make together, then drops
// the other version. In the other order there would be a moment without Bob's sale.
func settleUp(w io.Writer, c *cluster, holder *shop) error {
	seen := holder.at.read(key)
	merged := seen.Choose(checkpoints.Merge(merge))
	holder.view = seen
	if _, err := holder.put(decode(merged[0].Value.Data)); err != nil {
		return err
	}
	if err := holder.drop(seen.Others); err != nil {
		return err
	}
	fmt.Fprint(w, "\nThe shop of west, which holds the lease, saves what the two make together, and drops the other:\n")
	for _, m := range []*member{c.east, c.west} {
		v := m.read(key)
		fmt.Fprintf(w, "  at %s: %v; %d in conflict\n", m.Site, decode(v.Winner.Value.Data), len(v.Others))
	}
	fmt.Fprint(w, "No sale is lost, but two pieces are sold that are not there. A shop that must not do that hands\n",
		"nothing out before its sale is at both sites.\n")
	return nil
}

// sell sells some pieces, if the shop believes that there are so many.
func sell(w io.Writer, s *shop, customer string, n int) {
	is := s.stock()
	if n > is.left() {
		fmt.Fprintf(w, "  %s has too few pieces for %s\n", s.at.Site, customer)
		return
	}
	is = is.with(customer, n)
	switch r, err := s.put(is); {
	case r.Dot.IsZero():
		fmt.Fprintf(w, "  %s sells %s %d: refused: %v\n", s.at.Site, customer, n, err)
	case err != nil:
		fmt.Fprintf(w, "  %s sells %s %d: %v. Stored at one site only.\n", s.at.Site, customer, n, is)
	default:
		fmt.Fprintf(w, "  %s sells %s %d: %v. Stored at both sites.\n", s.at.Site, customer, n, is)
	}
}

func version(w io.Writer, v checkpoints.Version) {
	fmt.Fprintf(w, "  token %v, from %s: %v\n", v.Value.Token, v.Value.Site, decode(v.Value.Data))
}
