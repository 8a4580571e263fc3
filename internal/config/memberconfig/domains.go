package memberconfig

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/leases"
)

// domainSites is the value of --domain-site: comma-separated pairs such as @jobs=aws. Repeating the
// flag adds to them.
type domainSites map[string]string

func (d *domainSites) Type() string { return "@domain=site,..." }

func (d *domainSites) String() string {
	var pairs []string
	for domain, site := range *d {
		pairs = append(pairs, domain+"="+site)
	}
	slices.Sort(pairs)
	return strings.Join(pairs, ",")
}

func (d *domainSites) Set(s string) error {
	if *d == nil {
		*d = domainSites{}
	}
	if s == "" {
		return nil
	}

	for pair := range strings.SplitSeq(s, ",") {
		domain, site, _ := strings.Cut(strings.TrimSpace(pair), "=")
		if !leases.IsDomain(domain) || site == "" {
			return errors.New("want a domain and a site, as in @jobs=aws")
		}
		if first, ok := (*d)[domain]; ok && first != site {
			return fmt.Errorf("%s is already pinned to %s", domain, first)
		}
		(*d)[domain] = site
	}
	return nil
}
