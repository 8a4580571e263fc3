package hostaddr

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"
)

const (
	// LookupTimeout limits a lookup. A silent nameserver costs 5s for each search domain.
	LookupTimeout = 30 * time.Second
	// staleAfter is how long a lookup runs before callers get the previous result, as in RFC 8767.
	staleAfter = 200 * time.Millisecond
	// headStart is how long a connect runs before the next address is dialed too, as in RFC 8305.
	headStart = 300 * time.Millisecond
)

// system reads net.DefaultResolver for each lookup, because an application may replace it after initialization.
var system = &resolver{lookupHost: func(ctx context.Context, host string) ([]string, error) {
	return net.DefaultResolver.LookupHost(ctx, host)
}}

// Lookup returns the IP addresses of host, which the caller must not modify. Every call starts or
// joins a lookup. That continues after ctx ends, so retries succeed even if no single try has the time
// for it. While the nameservers are slow or failing, Lookup returns the previous addresses.
func Lookup(ctx context.Context, host string) ([]string, error) { return system.resolve(ctx, host) }

type resolver struct {
	lookupHost func(context.Context, string) ([]string, error)
	running    singleflight.Group
	known      sync.Map // the latest []string of each host that exists
}

func (r *resolver) resolve(ctx context.Context, host string) ([]string, error) {
	var slow <-chan time.Time
	previous, known := r.known.Load(host)
	if known {
		slow = time.After(staleAfter)
	}

	select {
	case result := <-r.running.DoChan(host, func() (any, error) { return r.refresh(host) }):
		return result.Val.([]string), result.Err
	case <-slow:
		return previous.([]string), nil
	case <-ctx.Done():
		return nil, &net.DNSError{UnwrapErr: ctx.Err(), Err: "no response yet", Name: host, IsTimeout: true}
	}
}

func (r *resolver) refresh(host string) ([]string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), LookupTimeout)
	defer cancel()
	ips, err := r.lookupHost(ctx, host)
	if err == nil {
		r.known.Store(host, ips)
	} else if e, ok := errors.AsType[*net.DNSError](err); ok && e.IsNotFound {
		r.known.Delete(host)
	} else if previous, ok := r.known.Load(host); ok {
		return previous.([]string), nil
	}
	return ips, err
}

// Dialer returns a function like d.DialContext that resolves names with Lookup. d.Timeout then limits
// only each connect.
func Dialer(d *net.Dialer) func(ctx context.Context, network, address string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		host, port, err := net.SplitHostPort(address)
		if _, notIP := netip.ParseAddr(host); err != nil || host == "" || notIP == nil {
			return d.DialContext(ctx, network, address)
		}
		ips, err := Lookup(ctx, host)
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: network, Err: err}
		}
		return dialAny(ctx, ips, func(ctx context.Context, ip string) (net.Conn, error) {
			return d.DialContext(ctx, network, net.JoinHostPort(ip, port))
		})
	}
}

// dialAny returns the first connection to one of ips, or the first error if all dials fail.
func dialAny(
	ctx context.Context, ips []string, dial func(context.Context, string) (net.Conn, error),
) (_ net.Conn, firstErr error) {
	ctx, cancel := context.WithCancel(ctx)
	returned := make(chan struct{})
	defer close(returned)
	defer cancel()
	conns := make(chan net.Conn)
	failures := make(chan error, len(ips))
	for started, failed := 0, 0; failed < len(ips); {
		var next <-chan time.Time
		if started < len(ips) {
			go func(ip string) {
				conn, err := dial(ctx, ip)
				if err != nil {
					failures <- err
					return
				}
				select {
				case conns <- conn:
				case <-returned:
					conn.Close()
				}
			}(ips[started])
			started, next = started+1, time.After(headStart)
		}
		select {
		case conn := <-conns:
			return conn, nil
		case err := <-failures:
			failed, firstErr = failed+1, cmp.Or(firstErr, err)
		case <-next:
		}
	}
	return nil, firstErr
}
