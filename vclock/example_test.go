package vclock_test

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/coordd/coordd/vclock"
)

// Fixed actors keep the output stable. Real programs use NewActor.
var x, y, z = vclock.Actor{1}, vclock.Actor{2}, vclock.Actor{3}

// vector returns the counters of x, y and z.
func vector(c vclock.Clock) []uint64 { return []uint64{c.Get(x), c.Get(y), c.Get(z)} }

func ExampleClock_Compare() {
	a := vclock.NewClock(vclock.Entry{Actor: x, Counter: 2}, vclock.Entry{Actor: y, Counter: 1})
	b := vclock.NewClock(vclock.Entry{Actor: x, Counter: 1}, vclock.Entry{Actor: y, Counter: 2})
	fmt.Println(vector(a), vector(b), a.Compare(b))
	both := a.Merge(b)
	fmt.Println(vector(a), vector(both), a.Compare(both))
	// Output:
	// [2 1 0] [1 2 0] concurrent
	// [2 1 0] [2 2 0] before
}

func ExampleProcess() {
	px, py, pz := vclock.NewProcess(x), vclock.NewProcess(y), vclock.NewProcess(z)
	fmt.Println("x, a local event:", vector(px.Tick()))

	message := px.Send()
	fmt.Println("x sends:", vector(message))
	received, err := py.Receive(message)
	fmt.Println("y receives:", vector(received), err)

	alone := pz.Tick()
	fmt.Println("z, a local event:", vector(alone))
	fmt.Println("x's sending is", message.Compare(received), "y's receipt")
	fmt.Println("z's event is", alone.Compare(received), "to it")
	// Output:
	// x, a local event: [1 0 0]
	// x sends: [2 0 0]
	// y receives: [2 1 0] <nil>
	// z, a local event: [0 0 1]
	// x's sending is before y's receipt
	// z's event is concurrent to it
}

// Two clients write concurrently through one node. A third replaces only one of the siblings.
func ExampleState() {
	show := func(s vclock.State[string]) {
		var values []string
		for _, v := range s.Versions {
			values = append(values, v.Value)
		}
		fmt.Println(values)
	}
	var atX, atY vclock.State[string]
	nothing := vclock.Context{}
	atX = atX.Write(nothing, vclock.Dot{Actor: x, Counter: 1}, "red")
	atX = atX.Write(nothing, vclock.Dot{Actor: x, Counter: 2}, "green")
	show(atX)

	// A context without red's dot replaces only green.
	seen := atX.Context.Minus(vclock.Dots(atX.Versions[0].Dot))
	atY = atY.Write(seen, vclock.Dot{Actor: y, Counter: 1}, "dark green")
	show(atX.Join(atY))

	// The full context replaces both siblings.
	both := atX.Join(atY)
	show(both.Write(both.Context, vclock.Dot{Actor: y, Counter: 2}, "brown").Join(atX))
	// Output:
	// [red green]
	// [red dark green]
	// [brown]
}

type saved struct {
	token int
	site  string
	files []string
}

func ExamplePolicy() {
	byToken := func(a, b vclock.Version[saved]) int { return cmp.Compare(a.Value.token, b.Value.token) }
	bySite := func(v vclock.Version[saved]) string { return v.Value.site }
	union := func(a, b saved) saved {
		files := slices.Concat(a.files, b.files)
		slices.Sort(files)
		return saved{files: slices.Compact(files)}
	}
	siblings := []vclock.Version[saved]{
		{Dot: vclock.Dot{Actor: x, Counter: 1}, Value: saved{5, "west", []string{"a"}}},
		{Dot: vclock.Dot{Actor: y, Counter: 1}, Value: saved{7, "east", []string{"a", "b"}}},
	}
	for _, policy := range []vclock.Policy[saved]{
		vclock.Greatest(byToken),
		vclock.Preferred(bySite, []string{"north", "west"}, byToken),
		vclock.Merged(union),
		vclock.KeepAll[saved],
	} {
		for _, v := range policy(siblings) {
			fmt.Println(v.Value.token, v.Value.files)
		}
		fmt.Println("--")
	}
	// Output:
	// 7 [a b]
	// --
	// 5 [a]
	// --
	// 0 [a b]
	// --
	// 5 [a]
	// 7 [a b]
	// --
}

func ExampleParseContext() {
	position := vclock.UpTo(x, 3).Union(vclock.UpTo(y, 1))
	text := position.String()
	fmt.Println(text)
	read, err := vclock.ParseContext(text, 1024)
	fmt.Println(read.Has(vclock.Dot{Actor: x, Counter: 3}), read.Has(vclock.Dot{Actor: y, Counter: 2}), err)
	// Output:
	// 1.AgEAAAAAAAAAAAAAAAAAAAABAgIAAAAAAAAAAAAAAAAAAAABAA
	// true false <nil>
}
