package ports

import (
	"net"
	"testing"
)

func TestReservedPortsAreUsableButNotReservedTwice(t *testing.T) {
	first := Range(t, 3)
	for port := first; port < first+3; port++ {
		if release, err := lock(port, 1); err == nil {
			release()
			t.Errorf("port %d was reserved twice", port)
		}
		l, err := net.Listen("tcp", Loopback(port))
		if err != nil {
			t.Fatal(err)
		}
		l.Close()
	}
}
