// Package hostaddr classifies and resolves the host part of network addresses.
package hostaddr

import (
	"net/netip"
	"regexp"
)

// legacyZero matches the spellings of 0.0.0.0 that C resolvers accept, such as 0 and 0x0.
var legacyZero = regexp.MustCompile(`^(0[xX])?0+(\.(0[xX])?0+){0,3}\.?$`)

// Wildcard reports whether host identifies no single machine: it is empty, "*", or an unspecified,
// multicast or broadcast address. It does not resolve names.
func Wildcard(host string) bool {
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return host == "" || host == "*" || legacyZero.MatchString(host)
	}
	ip = ip.WithZone("").Unmap()
	return ip.IsUnspecified() || ip.IsMulticast() || ip.String() == "255.255.255.255"
}
