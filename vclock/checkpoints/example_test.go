package checkpoints_test

import (
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Two shops sold from one stock during a partition. Each reader chooses between their versions with its
// own policy.
func ExampleView_Choose() {
	write := func(site string, token tokens.Token, sales string) checkpoints.Version {
		shop := vclock.NewActor()
		return checkpoints.Version{
			Dot:   vclock.Dot{Actor: shop, Counter: 1},
			Value: checkpoints.Value{Token: token, Writer: checkpoints.Writer(shop), Site: site, Data: []byte(sales)},
		}
	}
	// A program gets this view from client.Checkpoint.
	view := checkpoints.NewView(checkpoints.Key{Lease: "stock", Name: "checkpoint"}, checkpoints.State{
		Versions: []checkpoints.Version{write("east", 5, "Ann 3, Bob 4"), write("west", 7, "Ann 3, Cid 5")},
	})
	// Sales never change, so two lists merge without loss. A count of the remaining items would not.
	union := func(a, b []byte) []byte {
		sales := strings.Split(string(a)+", "+string(b), ", ")
		slices.Sort(sales)
		return []byte(strings.Join(slices.Compact(sales), ", "))
	}
	show := func(name string, policy checkpoints.Policy) {
		for _, v := range view.Choose(policy) {
			fmt.Printf("%s: %s\n", name, v.Value.Data)
		}
	}
	show("highest token", checkpoints.HighestToken())
	show("prefer east", checkpoints.PreferSites("east"))
	show("merge", checkpoints.Merge(union))
	show("keep all", checkpoints.KeepAll())
	// Output:
	// highest token: Ann 3, Cid 5
	// prefer east: Ann 3, Bob 4
	// merge: Ann 3, Bob 4, Cid 5
	// keep all: Ann 3, Cid 5
	// keep all: Ann 3, Bob 4
}
