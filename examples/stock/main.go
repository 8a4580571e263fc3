// Stock demonstrates checkpoint conflicts. Two shops at different sites sell from one stock during
// a network partition. Readers then choose between the two versions with different policies, and
// the lease holder resolves the conflict.
//
// The example simulates the cluster in one process with coordd's internal replication code.
// Applications use client.Checkpoint instead.
package main

import (
	"fmt"
	"io"
	"os"

	"github.com/coordd/coordd/vclock/checkpoints"
)

var key = checkpoints.Key{Lease: "stock", Name: "checkpoint"}

const initialItems = 10

func main() {
	if err := run(os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "stock:", err)
		os.Exit(1)
	}
}

func run(w io.Writer) error {
	c := newCluster()
	if err := c.connect(); err != nil {
		return err
	}
	fmt.Fprintf(w, "Two shops at different sites share a stock of %d items. East holds the lease with token 5.\n", initialItems)
	east, err := c.open(c.east, 5)
	if err != nil {
		return err
	}
	sell(w, east, "Ann", 3)

	c.partition()
	fmt.Fprint(w, "\nThe network between the sites fails. East still holds the lease.\n")
	sell(w, east, "Bob", 4)
	fmt.Fprint(w, "East's lease expires. West acquires it with token 7 and reads all confirmed writes.\n")
	west, err := c.open(c.west, 7)
	if err != nil {
		return err
	}
	sell(w, west, "Cid", 5)

	if err := c.connect(); err != nil {
		return err
	}
	fmt.Fprint(w, "\nThe network recovers. Both members now have both versions:\n")
	for _, v := range c.east.read(key).Choose(checkpoints.KeepAll()) {
		printVersion(w, v)
	}
	fmt.Fprint(w, "East has not noticed that its lease expired, and tries to write:\n")
	sell(w, east, "Dan", 1)

	fmt.Fprint(w, "\nEach reader chooses with its own policy:\n")
	printChoices(w, c.west.read(key))
	fmt.Fprint(w, "The choice is not stored, so another reader can choose differently.\n")
	return resolve(w, c, west)
}

// printChoices applies each policy to the same view.
func printChoices(w io.Writer, seen checkpoints.View) {
	for _, reader := range []struct {
		name   string
		policy checkpoints.Policy
	}{
		{"highest token", checkpoints.HighestToken()},
		{"prefer site east", checkpoints.PreferSites("east")},
		{"merge", checkpoints.Merge(merge)},
		{"keep all", checkpoints.KeepAll()},
	} {
		fmt.Fprintf(w, "  %-30s", reader.name+":")
		for i, v := range seen.Choose(reader.policy) {
			if i > 0 {
				fmt.Fprintf(w, "  %-30s", "")
			}
			fmt.Fprintln(w, decode(v.Value.Data))
		}
	}
}

// resolve saves the merged value and then drops the conflicting version. In the opposite order,
// Bob's sale would briefly be missing.
func resolve(w io.Writer, c *cluster, holder *shop) error {
	seen := holder.at.read(key)
	merged := seen.Choose(checkpoints.Merge(merge))
	holder.view = seen
	if _, err := holder.put(decode(merged[0].Value.Data)); err != nil {
		return err
	}
	if err := holder.drop(seen.Others); err != nil {
		return err
	}
	fmt.Fprint(w, "\nWest, the lease holder, saves the merged value and drops the conflicting version:\n")
	for _, m := range []*member{c.east, c.west} {
		v := m.read(key)
		fmt.Fprintf(w, "  at %s: %v; %d conflicts\n", m.Site, decode(v.Winner.Value.Data), len(v.Others))
	}
	fmt.Fprint(w, "No sale was lost, but two items were oversold. To prevent that, a shop must wait until both\n",
		"sites have confirmed a sale before it ships.\n")
	return nil
}

// sell records a sale if the shop's view of the stock has enough items.
func sell(w io.Writer, s *shop, customer string, n int) {
	next := s.stock()
	if n > next.left() {
		fmt.Fprintf(w, "  %s has too few items for %s\n", s.at.Site, customer)
		return
	}
	next = next.with(customer, n)
	switch r, err := s.put(next); {
	case r.Dot.IsZero():
		fmt.Fprintf(w, "  %s sells %s %d: rejected: %v\n", s.at.Site, customer, n, err)
	case err != nil:
		fmt.Fprintf(w, "  %s sells %s %d: %v. Stored at one site only.\n", s.at.Site, customer, n, next)
	default:
		fmt.Fprintf(w, "  %s sells %s %d: %v. Stored at both sites.\n", s.at.Site, customer, n, next)
	}
}

func printVersion(w io.Writer, v checkpoints.Version) {
	fmt.Fprintf(w, "  token %v, from %s: %v\n", v.Value.Token, v.Value.Site, decode(v.Value.Data))
}
