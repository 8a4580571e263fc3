// Package ports reserves loopback ports for tests that must know an address before they listen.
//
// The ports lie below the kernel's ephemeral range, so outgoing connections never take them. A
// reservation also holds across test processes: it binds a companion UDP port as a lock. All
// functions are safe for concurrent use.
package ports

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"testing"
)

// The usable ports are [lowest, lowest+count). The lock for port p is UDP port p-count.
const (
	lowest = 21000
	count  = 11000
)

// Address returns a loopback address with no listener, reserved until the test ends.
func Address(t testing.TB) string {
	t.Helper()
	return Loopback(Range(t, 1))
}

// Range returns the first of n consecutive free ports, reserved until the test ends.
func Range(t testing.TB, n int) int {
	t.Helper()
	first, release, err := Reserve(n)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(release)
	return first
}

// Loopback returns the address of a port on 127.0.0.1.
func Loopback(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// Reserve returns the first of n consecutive free ports, reserved until release is called.
func Reserve(n int) (first int, release func(), err error) {
	for range 100 {
		first = lowest + rand.IntN(count-n+1)
		if release, err = lock(first, n); err == nil {
			return first, release, nil
		}
	}
	return 0, nil, fmt.Errorf("cannot find %d consecutive free ports: %w", n, err)
}

func lock(first, n int) (release func(), err error) {
	var locks []io.Closer
	release = func() {
		for _, l := range locks {
			l.Close()
		}
	}

	for port := first; port < first+n; port++ {
		l, err := net.ListenPacket("udp", Loopback(port-count))
		if err != nil {
			release()
			return nil, err
		}
		locks = append(locks, l)
		// Probe by dialing. A child forked meanwhile would briefly keep a probe listener open.
		if conn, err := net.Dial("tcp", Loopback(port)); err == nil {
			conn.Close()
			release()
			return nil, fmt.Errorf("port %d is in use", port)
		}
	}
	return release, nil
}
