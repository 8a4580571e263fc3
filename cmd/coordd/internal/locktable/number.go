package locktable

import (
	"cmp"
	"fmt"
	"math/big"
	"strings"
	"time"

	"github.com/coordd/coordd/tokens"
)

// Margin is the number of tokens to skip, in case old workers issue more after the scan.
const Margin = 1 << 20

// MaxToken is the highest importable token. It leaves the upper half of all epochs to the cluster.
const MaxToken = uint64(tokens.MaxEpoch/2)<<32 - Margin - 1

// EpochAbove returns the lowest epoch whose tokens all exceed token+Margin. token must be at most
// MaxToken.
func EpochAbove(token uint64) uint32 { return uint32((token+Margin)>>32) + 1 }

// Unit is the unit of a Unix timestamp.
type Unit time.Duration

// The supported units.
const (
	Seconds      = Unit(time.Second)
	Milliseconds = Unit(time.Millisecond)
	Microseconds = Unit(time.Microsecond)
	Nanoseconds  = Unit(time.Nanosecond)
)

func (u Unit) String() string {
	names := map[Unit]string{Milliseconds: "milliseconds", Microseconds: "microseconds", Nanoseconds: "nanoseconds"}
	return cmp.Or(names[u], "seconds")
}

// digits limits the size of parsed numbers. DynamoDB's have 38 digits and an exponent.
const digits = 40

// number parses a DynamoDB number.
func number(v Value) (*big.Rat, bool) {
	if v.Type != "N" || len(v.Text) > 2*digits {
		return nil, false
	}
	if _, exponent, ok := strings.Cut(strings.ToUpper(v.Text), "E"); ok && len(exponent) > 4 { // too costly to expand
		return nil, false
	}
	return new(big.Rat).SetString(v.Text)
}

// token parses a fencing token. Its errors tell the operator how to fix the value.
func token(v Value) (uint64, error) {
	n, ok := number(v)
	switch {
	case !ok:
		return 0, fmt.Errorf("must be a number (type N) to be comparable with coordd's tokens")
	case n.Sign() < 0:
		return 0, fmt.Errorf("must not be negative; correct the value and import again")
	case !n.IsInt():
		return 0, fmt.Errorf("must be a whole number; stop the workers, round it up and import again")
	case n.Cmp(new(big.Rat).SetInt(new(big.Int).SetUint64(MaxToken))) > 0:
		return 0, fmt.Errorf("must be at most %d for coordd's tokens to exceed it; instead of importing, "+
			"reset the tokens in your data stores or store coordd's tokens in a new field", MaxToken)
	}
	return n.Num().Uint64(), nil
}

// expiry parses a Unix timestamp. It infers the unit from the magnitude, assuming 1973 or later.
func expiry(v Value) (at time.Time, unit Unit, err error) {
	n, ok := number(v)
	if !ok || n.Sign() < 0 {
		return at, unit, fmt.Errorf(
			"must be a number (type N) of seconds, milliseconds, microseconds or nanoseconds since 1970",
		)
	}

	per := new(big.Rat)
	for _, u := range []struct {
		unit  Unit
		below float64
	}{{Seconds, 1e11}, {Milliseconds, 1e14}, {Microseconds, 1e17}, {Nanoseconds, 9e18}} {
		if n.Cmp(new(big.Rat).SetFloat64(u.below)) < 0 {
			ns := per.Mul(n, new(big.Rat).SetInt64(int64(u.unit)))
			whole := new(big.Int).Quo(ns.Num(), ns.Denom())
			sec, rest := new(big.Int).DivMod(whole, big.NewInt(int64(time.Second)), new(big.Int))
			return time.Unix(sec.Int64(), rest.Int64()).UTC(), u.unit, nil
		}
	}
	return at, unit, fmt.Errorf("must be a Unix time no later than the year 2255")
}
