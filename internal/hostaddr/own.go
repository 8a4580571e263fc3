package hostaddr

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
)

// Own returns this host's only IPv4 address or, if it has none, its only IPv6 address. It returns an error
// if there are several. Loopback and link-local addresses do not count: ECS and EKS add the latter to a
// container for their own services.
func Own() (netip.Addr, error) {
	addrs, err := interfaceAddrs()
	if err != nil {
		return netip.Addr{}, fmt.Errorf("this host's addresses cannot be listed: %w", err)
	}
	return onlyRoutable(addrs)
}

// interfaceAddrs returns the addresses of the interfaces that are up, except loopback interfaces.
func interfaceAddrs() ([]netip.Addr, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}

	var all []netip.Addr
	for _, i := range interfaces {
		if i.Flags&net.FlagUp == 0 || i.Flags&net.FlagLoopback != 0 {
			continue
		}

		addrs, err := i.Addrs()
		if err != nil {
			return nil, err
		}
		for _, addr := range addrs {
			if prefix, err := netip.ParsePrefix(addr.String()); err == nil {
				all = append(all, prefix.Addr())
			}
		}
	}
	return all, nil
}

func onlyRoutable(addrs []netip.Addr) (netip.Addr, error) {
	var v4, v6 []netip.Addr
	for _, addr := range addrs {
		switch {
		case !addr.IsGlobalUnicast():
		case addr.Is4():
			v4 = append(v4, addr)
		default:
			v6 = append(v6, addr)
		}
	}

	candidates := v4
	if len(v4) == 0 {
		candidates = v6
	}

	switch len(candidates) {
	case 0:
		return netip.Addr{}, errors.New("this host has only loopback and link-local addresses")
	case 1:
		return candidates[0], nil
	}
	return netip.Addr{}, fmt.Errorf("this host has several addresses: %v", candidates)
}
