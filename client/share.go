package client

import (
	"context"
	"hash/crc32"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/nodehook/domainhook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

const (
	// maxParts limits the leases that every caller of Share lists.
	maxParts = 1024

	// partTTL is the shortest TTL that survives a takeover at the default settings. It is also how
	// long a crash stops a part.
	partTTL = 13 * time.Second
)

// Share divides the parts 0 to parts-1 evenly among all callers with the same name, and calls f for
// each part that this one holds. Call it in every replica. parts is from 1 to 1024. Use [PartOf] to
// map a key to its part, and [Client.PartHolder] to find the replica that has it.
//
// Each part is the lease "NAME/parts/PART", with a default TTL of 13s. f runs under that lease, on
// its own goroutine. Its context carries ctx's values and the lease (see [FromContext]), and ends
// when the part must move, the lease is lost, ctx ends or Close is called. f must then stop. The
// part stays with this caller until f has returned, however long that takes.
//
// If f returns nil earlier, the caller keeps the part and does not call f again for it. After an
// error or a panic, it keeps the part too, logs the failure, and calls f again with a backoff of up
// to 30s. So one failing part affects no other.
//
// The parts are divided among the callers that have run for 30s, so that a replica that keeps
// crashing gets none. Only if there are no such callers do newer ones take the free parts. A caller
// gives up a part only to even out that division.
//
// If the client uses an embedded member, that member requests the domain of each part that it holds;
// see [PartDomain].
//
// Share logs outages and waits them out. When ctx ends, it waits for f, releases the parts and
// returns nil. It returns early with [leases.ErrClosed] after Close, or with [leases.ErrInvalid] for
// a wrong argument, a name that this client already shares, a denied request, or if a running caller
// has another number of parts.
func (c *Client) Share(
	ctx context.Context, name string, parts int, f func(ctx context.Context, part int) error, opts ...LeaseOption,
) error {
	if parts < 1 || parts > maxParts {
		return leases.Invalidf("parts", parts, "1 to %d", maxParts)
	}
	if f == nil {
		return leases.Invalidf("f", "nil", "a function")
	}
	if name == "" || !leases.IsDomain(PartDomain(name, maxParts)) {
		return leases.Invalidf("name", name, `1 to 58 letters, digits, "-", "_", "." and "/"`)
	}

	s := &sharer{
		client:   c,
		names:    shareNames{name: name, parts: parts},
		work:     f,
		opts:     slices.Concat([]LeaseOption{WithTTL(partTTL)}, opts),
		domains:  domainhook.Of(c.backend),
		held:     map[int]*heldPart{},
		released: map[int]tokens.Token{},
	}

	if _, exists := c.sharers.LoadOrStore(name, s); exists {
		return errs.Errorf(leases.ErrInvalid, "this client already shares %q; call Share once in each replica", name)
	}
	defer c.sharers.Delete(name)

	err := s.run(ctx)
	if ctx.Err() != nil {
		return nil
	}

	return err
}

// PartOf returns the part of a key, from 0 to parts-1. parts must be positive. The result is the
// key's CRC-32 (IEEE) modulo parts, and is the same in every release.
func PartOf(key string, parts int) int {
	return int(crc32.ChecksumIEEE([]byte(key)) % uint32(parts))
}

// PartDomain returns the domain of a part of [Client.Share], such as "@orders-7". A "/" in name
// becomes ".". An embedded replica that holds the part acquires names such as "@orders-7/42" in
// microseconds. They are valid in every other client too, at the cost of a round trip.
func PartDomain(name string, part int) string {
	return "@" + strings.ReplaceAll(name, "/", ".") + "-" + strconv.Itoa(part)
}

// PartHolder describes the caller of [Client.Share] that holds a part.
type PartHolder struct {
	Local      bool // it is this client
	Owner      leases.Owner
	Attributes []byte // from its WithAttributes, such as its address; read-only
}

// PartHolder returns who holds a part, while this client runs [Client.Share] with that name. It
// reports false if it knows of no holder, as while the part moves. It reads only local memory.
//
// The result is a hint for forwarding a request. It can lag behind a move, or name a crashed replica
// until its lease expires. So forward a request only once, and let a lease protect the work.
func (c *Client) PartHolder(name string, part int) (PartHolder, bool) {
	s, ok := c.sharers.Load(name)
	if !ok {
		return PartHolder{}, false
	}

	return s.(*sharer).holder(part)
}
