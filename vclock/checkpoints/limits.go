package checkpoints

import (
	"fmt"

	"github.com/coordd/coordd/leases"
)

// What no member ever takes more of, whatever its Bounds.
const (
	MaxName     = 128     // bytes of a checkpoint's name
	MaxValue    = 1 << 20 // bytes of a value
	MaxContext  = 4096    // intervals of the context that a client shows
	MaxSiblings = 64      // as Bounds.Siblings
)

// Limits are what a member takes from clients. What other members have taken is joined
// whatever its size; nothing is evicted. What replaces no less than itself always goes in.
type Limits struct {
	Value    int    // bytes of one value, at most MaxValue
	Lease    uint64 // bytes of all keys of a lease
	Total    uint64 // bytes of all keys
	Siblings int    // versions of one key, at most MaxSiblings
}

// DefaultLimits are those of a member that was told no others.
func DefaultLimits() Limits {
	return Limits{Value: MaxValue, Lease: 16 << 20, Total: 1 << 30, Siblings: 16}
}

// Validate returns nil or an *InvalidError of package leases.
func (b Limits) Validate() error {
	check := func(flag string, value, least, most uint64) error {
		if value < least || value > most {
			return &leases.InvalidError{Field: flag, Value: fmt.Sprint(value), Want: fmt.Sprintf("%d to %d", least, most)}
		}
		return nil
	}
	for _, err := range []error{
		check("--checkpoint-value-bytes", uint64(max(b.Value, 0)), 1, MaxValue),
		check("--checkpoint-lease-bytes", b.Lease, uint64(max(b.Value, 0)), 1<<50),
		check("--checkpoint-total-bytes", b.Total, b.Lease, 1<<50),
		check("--checkpoint-siblings", uint64(max(b.Siblings, 0)), 1, MaxSiblings),
	} {
		if err != nil {
			return err
		}
	}
	return nil
}

// ValidateKey looks at the bounds of a key. It returns nil or an *InvalidError of package
// leases.
func ValidateKey(k Key) error {
	if err := leases.ValidateName(k.Lease); err != nil {
		return err
	}
	return validateName(k.Name)
}

func validateName(name string) error {
	printable := true
	for _, c := range []byte(name) {
		printable = printable && ' ' < c && c <= '~'
	}
	if name == "" || len(name) > MaxName || !printable {
		return &leases.InvalidError{Field: "key", Value: name[:min(len(name), 40)], Want: fmt.Sprintf("1 to %d bytes of printable ASCII without spaces", MaxName)}
	}
	return nil
}
