package hostaddr

import "testing"

func TestWildcard(t *testing.T) {
	for want, hosts := range map[bool][]string{
		true: {
			"", "*", "0.0.0.0", "0", "0.0", "0x0", "000.000.000.000", "::", "0:0::0", "::%eth0",
			"::ffff:0.0.0.0", "224.0.0.1", "ff02::1", "255.255.255.255",
		},
		false: {"10.0.0.0", "127.0.0.1", "::1", "fe80::1%eth0", "n0", "0.example.com"},
	} {
		for _, host := range hosts {
			if Wildcard(host) != want {
				t.Errorf("Wildcard(%q) = %v", host, !want)
			}
		}
	}
}
