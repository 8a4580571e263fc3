package leases

import (
	"errors"
	"math/big"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/tokens"
)

func acquireRequest(change func(*AcquireRequest)) AcquireRequest {
	c := AcquireRequest{
		Name: "job", Attempt: ID{15: 1}, TTL: 15 * time.Second, Owner: Owner{Label: "billing", Host: "host7", PID: 12},
	}
	change(&c)
	return c
}

// Each limit is tested just below, at and just above its value.
func TestAcquireRequestEnforcesLimits(t *testing.T) {
	const (
		wantTTL   = ": want from 1s to 5m0s, in whole milliseconds"
		wantName  = ": want 1 to 512 bytes of printable UTF-8"
		wantLabel = ": want at most 128 bytes of printable UTF-8"
	)
	for _, c := range []struct {
		name   string
		change func(*AcquireRequest)
		want   string // empty: valid
	}{
		{"plain", func(*AcquireRequest) {}, ""},
		{"no attempt", func(c *AcquireRequest) { c.Attempt = ID{} }, `invalid attempt "none": want 16 random bytes`},

		{
			"shortest ttl - 1", func(c *AcquireRequest) {
				c.TTL = MinTTL - time.Millisecond
			}, `invalid ttl "999ms"` + wantTTL,
		},
		{"shortest ttl", func(c *AcquireRequest) { c.TTL = MinTTL }, ""},
		{"shortest ttl + 1", func(c *AcquireRequest) { c.TTL = MinTTL + time.Millisecond }, ""},
		{"longest ttl - 1", func(c *AcquireRequest) { c.TTL = MaxTTL - time.Millisecond }, ""},
		{"longest ttl", func(c *AcquireRequest) { c.TTL = MaxTTL }, ""},
		{
			"longest ttl + 1", func(c *AcquireRequest) {
				c.TTL = MaxTTL + time.Millisecond
			}, `invalid ttl "5m0.001s"` + wantTTL,
		},
		{"no ttl", func(c *AcquireRequest) { c.TTL = 0 }, `invalid ttl "0s"` + wantTTL},
		{"negative ttl", func(c *AcquireRequest) { c.TTL = -time.Second }, `invalid ttl "-1s"` + wantTTL},
		{
			"fractional milliseconds", func(c *AcquireRequest) {
				c.TTL = 2*time.Second + time.Microsecond
			}, `invalid ttl "2.000001s"` + wantTTL,
		},

		{"no wait", func(c *AcquireRequest) { c.Wait = 0 }, ""},
		{"negative wait", func(c *AcquireRequest) { c.Wait = -1 }, `invalid wait "-1ns": want 0 or more`},
		{"wait forever", func(c *AcquireRequest) { c.Wait = Forever }, ""},

		{"max attributes - 1", func(c *AcquireRequest) { c.Attributes = make([]byte, MaxAttributes-1) }, ""},
		{"max attributes", func(c *AcquireRequest) { c.Attributes = make([]byte, MaxAttributes) }, ""},
		{
			"max attributes + 1", func(c *AcquireRequest) {
				c.Attributes = make([]byte, MaxAttributes+1)
			}, `invalid attributes "513 bytes": want at most 512 bytes`,
		},

		{"longest label - 1", func(c *AcquireRequest) { c.Owner.Label = strings.Repeat("l", MaxLabel-1) }, ""},
		{"longest label", func(c *AcquireRequest) { c.Owner.Label = strings.Repeat("l", MaxLabel) }, ""},
		{
			"longest label + 1", func(c *AcquireRequest) {
				c.Owner.Label = strings.Repeat("l", MaxLabel+1)
			}, `invalid owner label "` + strings.Repeat("l", 40) + `… (129 bytes)"` + wantLabel,
		},
		{"longest site", func(c *AcquireRequest) { c.Owner.Site = strings.Repeat("é", MaxLabel/2) }, ""},
		{
			"longest site + 1", func(c *AcquireRequest) {
				c.Owner.Site = strings.Repeat("é", MaxLabel/2) + "s"
			}, `invalid owner site "` + strings.Repeat("é", 20) + `… (129 bytes)"` + wantLabel,
		},
		{"longest host", func(c *AcquireRequest) { c.Owner.Host = strings.Repeat("h", MaxLabel) }, ""},
		{
			"longest host + 1", func(c *AcquireRequest) {
				c.Owner.Host = strings.Repeat("h", MaxLabel+1)
			}, `invalid owner host "` + strings.Repeat("h", 40) + `… (129 bytes)"` + wantLabel,
		},
		{
			"unprintable label", func(c *AcquireRequest) { c.Owner.Label = "a\nb" },
			`invalid owner label "a\nb"` + wantLabel,
		},
		{"no owner", func(c *AcquireRequest) { c.Owner = Owner{} }, ""},

		{"no name", func(c *AcquireRequest) { c.Name = "" }, `invalid name ""` + wantName},
		{"shortest name", func(c *AcquireRequest) { c.Name = "n" }, ""},
		{"longest name - 1", func(c *AcquireRequest) { c.Name = strings.Repeat("n", MaxName-1) }, ""},
		{"longest name", func(c *AcquireRequest) { c.Name = strings.Repeat("n", MaxName) }, ""},
		{
			"longest name + 1", func(c *AcquireRequest) {
				c.Name = strings.Repeat("n", MaxName+1)
			}, `invalid name "` + strings.Repeat("n", 40) + `… (513 bytes)"` + wantName,
		},
		{
			"domain", func(c *AcquireRequest) { c.Name = "@jobs" },
			`invalid name "@jobs": want a name in the domain, such as @jobs/42`,
		},
		{"delegated name", func(c *AcquireRequest) { c.Name = "@jobs/42" }, ""},
		{"@ within", func(c *AcquireRequest) { c.Name = "me@home" }, ""},
		{"spaces within", func(c *AcquireRequest) { c.Name = "nightly job" }, ""},
		{"non-Latin script", func(c *AcquireRequest) { c.Name = "夜間バッチ/1" }, ""},
		{"control character", func(c *AcquireRequest) { c.Name = "a\x00b" }, `invalid name "a\x00b"` + wantName},
		{"escape sequence", func(c *AcquireRequest) { c.Name = "\x1b[2J" }, `invalid name "\x1b[2J"` + wantName},
		{"invisible character", func(c *AcquireRequest) { c.Name = "a\u200bb" }, `invalid name "a\u200bb"` + wantName},
		{
			"right to left override", func(c *AcquireRequest) { c.Name = "\u202eboj" },
			`invalid name "\u202eboj"` + wantName,
		},
		{"bad UTF-8", func(c *AcquireRequest) { c.Name = "a\xff" }, `invalid name "a\xff"` + wantName},
		{"replacement character", func(c *AcquireRequest) { c.Name = "a\ufffd" }, ""},
	} {
		err := acquireRequest(c.change).Validate()
		switch {
		case c.want == "" && err != nil:
			t.Errorf("%s: got %v, want no error", c.name, err)
		case c.want != "" && (err == nil || err.Error() != c.want || !errors.Is(err, ErrInvalid)):
			t.Errorf("%s: got %v, want %s", c.name, err, c.want)
		}
	}
}

func TestOwnerString(t *testing.T) {
	for _, c := range []struct {
		owner Owner
		want  string
	}{
		{Owner{}, "an unnamed client"},
		{Owner{Label: "billing"}, "billing"},
		{Owner{Host: "host7"}, "an unnamed client on host7"},
		{Owner{Label: "billing", Host: "host7"}, "billing on host7"},
		{Owner{Label: "billing", PID: 12}, "billing (pid 12)"},
		{Owner{Label: "billing", Site: "aws"}, "billing (aws)"},
		{Owner{Label: "billing", Site: "aws", Host: "host7", PID: 12}, "billing on host7 (pid 12, aws)"},
	} {
		if got := c.owner.String(); got != c.want {
			t.Errorf("%+v: got %q, want %q", c.owner, got, c.want)
		}
	}
}

func TestDriftAdjustsByOnePercent(t *testing.T) {
	for _, c := range []struct{ d, added, subtracted time.Duration }{
		{0, 0, 0},
		{1, 2, 0},
		{time.Second, 1010 * time.Millisecond, 990 * time.Millisecond},
		{5 * time.Minute, 303 * time.Second, 297 * time.Second},
	} {
		if got := AddDrift(c.d); got != c.added {
			t.Errorf("AddDrift(%v): got %v, want %v", c.d, got, c.added)
		}
		if got := SubDrift(c.d); got != c.subtracted {
			t.Errorf("SubDrift(%v): got %v, want %v", c.d, got, c.subtracted)
		}
	}
	if got := AddDrift(Forever); got != Forever {
		t.Errorf("AddDrift(Forever): got %v", got)
	}
}

// Rounding must never shorten a wait or extend a validity period, and errs by at most 2ns.
func TestDriftRoundsSafely(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		d := time.Duration(rapid.Int64Range(0, int64(2*MaxTTL)).Draw(t, "d"))
		hundredth := big.NewRat(int64(d), 100)
		exact := new(big.Rat).SetInt64(int64(d))
		for _, c := range []struct {
			name   string
			margin *big.Rat // rounding error in the safe direction
			limit  int64
		}{
			{"AddDrift", new(big.Rat).Sub(big.NewRat(int64(AddDrift(d)), 1), new(big.Rat).Add(exact, hundredth)), 2},
			{"SubDrift", new(big.Rat).Sub(new(big.Rat).Sub(exact, hundredth), big.NewRat(int64(SubDrift(d)), 1)), 2},
		} {
			if c.margin.Sign() < 0 || c.margin.Cmp(big.NewRat(c.limit, 1)) > 0 {
				t.Errorf("%s(%d): off by %v ns, want 0 to %d", c.name, d, c.margin.FloatString(3), c.limit)
			}
		}
	})
}

func TestRefRejectsInvalidNameOrToken(t *testing.T) {
	for _, c := range []struct {
		held  Ref
		field string // the invalid field, if any
	}{
		{Ref{"job", 1}, ""},
		{Ref{"job", tokens.Max}, ""},
		{Ref{"job", 0}, "token"},
		{Ref{"job", tokens.Max + 1}, "token"},
		{Ref{"", 1}, "name"},
	} {
		err := c.held.Validate()
		var invalid *InvalidError
		if errors.As(err, &invalid) != (c.field != "") || invalid != nil && invalid.Field != c.field {
			t.Errorf("%v: got %v, want an error about %q", c.held, err, c.field)
		}
	}
}

func TestReclaimRequestEnforcesLimits(t *testing.T) {
	good := ReclaimRequest{
		Ref: Ref{Name: "job", Token: tokens.New(1, 1)}, TTL: MaxTTL, Owner: Owner{Label: "billing"},
		Attributes: make([]byte, MaxAttributes), AcquiredAt: noon,
	}
	for _, c := range []struct {
		name   string
		change func(*ReclaimRequest)
		field  string // empty: valid
	}{
		{"all fields", func(*ReclaimRequest) {}, ""},
		{"name and ttl alone", func(c *ReclaimRequest) { *c = ReclaimRequest{Ref: c.Ref, TTL: MinTTL} }, ""},
		{"domain", func(c *ReclaimRequest) { c.Name = "@job" }, ""},
		{"invalid name", func(c *ReclaimRequest) { c.Name = "@job/" }, "name"},
		{"no token", func(c *ReclaimRequest) { c.Token = 0 }, "token"},
		{"token too high", func(c *ReclaimRequest) { c.Token = tokens.Max + 1 }, "token"},
		{"no ttl", func(c *ReclaimRequest) { c.TTL = 0 }, "ttl"},
		{"ttl too long", func(c *ReclaimRequest) { c.TTL = MaxTTL + time.Millisecond }, "ttl"},
		{"fractional milliseconds", func(c *ReclaimRequest) { c.TTL = MinTTL + 1 }, "ttl"},
		{"unprintable host", func(c *ReclaimRequest) { c.Owner.Host = "\x00" }, "owner host"},
		{"too many attributes", func(c *ReclaimRequest) { c.Attributes = make([]byte, MaxAttributes+1) }, "attributes"},
	} {
		req := good
		c.change(&req)
		err := req.Validate()
		var invalid *InvalidError
		if c.field == "" && err != nil || c.field != "" && (!errors.As(err, &invalid) || invalid.Field != c.field) {
			t.Errorf("%s: got %v, want an error about %q", c.name, err, c.field)
		}
	}
}
