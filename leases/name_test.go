package leases

import (
	"errors"
	"strings"
	"testing"
)

func TestNamesAndDomains(t *testing.T) {
	longest := "@" + strings.Repeat("d", MaxDomain-1)
	for _, c := range []struct {
		s, domainOf          string
		domain, name, prefix bool
	}{
		{s: "", prefix: true},
		{s: "a/@b/c", name: true, prefix: true},
		{s: "@", prefix: true},
		{s: "@azAZ09-_.", domain: true, name: true, prefix: true},
		{s: longest, domain: true, name: true, prefix: true},
		{s: longest + "d"},
		{s: "@a b"},
		{s: "@ä"},
		{s: "@a/", domainOf: "@a", prefix: true},
		{s: "@a/x y/ä", domainOf: "@a", name: true, prefix: true},
		{s: "@a/\n", domainOf: "@a"},
		{s: "@a/" + strings.Repeat("x", MaxName-2), domainOf: "@a"},
		{s: "@/x", domainOf: "@"},
	} {
		if DomainOf(c.s) != c.domainOf || IsDomain(c.s) != c.domain {
			t.Errorf("%q: got DomainOf %q, IsDomain %v, want %q, %v",
				c.s, DomainOf(c.s), IsDomain(c.s), c.domainOf, c.domain)
		}
		check := func(what string, err error, valid bool) {
			if valid && err != nil || !valid && !errors.Is(err, ErrInvalid) {
				t.Errorf("%s(%q): got %v, want valid = %v", what, c.s, err, valid)
			}
		}
		check("ValidateDomain", ValidateDomain(c.s), c.domain)
		check("ValidateName", ValidateName(c.s), c.name)
		check("ValidateAcquirable", ValidateAcquirable(c.s), c.name && !c.domain)
		check("ValidatePart", ValidatePart("prefix", c.s), c.prefix)
	}
}
