package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

func TestUnauthenticatedConnectionsDoNotEndLeases(t *testing.T) {
	tier.Require(t, tier.Soak)
	const perMember = 5000
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil || files.Cur < 3*perMember+1000 {
		t.Fatalf("the limit of %d open files is too low (%v); raise it with ulimit -n", files.Cur, err)
	}
	t.Setenv("GOMEMLIMIT", "512MiB") // members then keep 4,096 such connections
	s := startPolicyCluster(t)
	acquire := func(i int) *client.Lease {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		l, err := s.dial(s.addrs, s.tokenTLS(i, time.Hour)).Acquire(ctx, fmt.Sprintf("team%d/job", i))
		s.check(err)
		return l
	}
	held := []*client.Lease{acquire(0), acquire(1)}

	ctx, stop := context.WithCancel(t.Context())
	var flood sync.WaitGroup
	defer flood.Wait()
	defer stop()
	anonymous := &tls.Config{RootCAs: s.member.load(t).Client.RootCAs, ServerName: "127.0.0.1"}
	for member, addr := range s.addrs {
		for i := range perMember {
			target, speak := addr, func(net.Conn) {}
			switch i % 10 {
			case 0:
				target = strings.TrimPrefix(s.url(member), "http://")
			case 1:
				speak = func(c net.Conn) { io.WriteString(c, "\x16\x03\x01\x02\x00\x01") } // a part of a ClientHello
			}
			if i%50 == 2 {
				speak = func(c net.Conn) {
					config := anonymous.Clone()
					config.NextProtos = []string{"h2"}
					io.WriteString(
						tls.Client(c, config),
						"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00",
					)
				}
			}
			flood.Go(func() { occupy(ctx, target, speak) })
		}
	}
	for i := range s.members {
		s.members[i].waitOutput("too many unauthenticated connections", time.Minute)
	}
	held = append(held, acquire(2), acquire(3))
	m := s.metrics(s.leader)
	t.Logf("the leader has %v unauthenticated connections, evicted %v, and uses %.0f MB",
		m["coordd_unauthenticated_connections"], m["coordd_connections_evicted_total"],
		m["process_resident_memory_bytes"]/1e6)
	if m["coordd_connections_evicted_total"] == 0 || m["coordd_unauthenticated_connections"] > 4096 {
		t.Error("want evictions, and at most 4096 unauthenticated connections")
	}

	s.signalLeader(syscall.SIGKILL)
	<-time.After(leases.DefaultTTL)
	for _, l := range append(held, acquire(4)) {
		if err := l.Err(); err != nil {
			t.Errorf("%s: %v", l.Name(), err)
		}
	}
}

// occupy keeps a connection to addr open until ctx is done, and replaces it if the server closes it.
func occupy(ctx context.Context, addr string, speak func(net.Conn)) {
	for ctx.Err() == nil {
		if conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr); err == nil {
			stop := context.AfterFunc(ctx, func() { conn.Close() })
			speak(conn)
			for buf := make([]byte, 64); err == nil; {
				_, err = conn.Read(buf)
			}
			stop()
			conn.Close()
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Second):
		}
	}
}
