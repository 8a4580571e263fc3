package admission

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
)

// A reconnect ticket shows in a ClientHello that the client has authenticated before, at any member.
// Such handshakes have their own queue, so a flood from strangers cannot keep a holder from replacing a
// lost connection. A ticket is sent as an ALPN protocol that is never negotiated. It grants no rights.
const (
	ticketPrefix = "coordd-ticket/"
	memberGroup  = "members"
	ruleGroup    = "rule" // followed by the ID of a quota
)

// NoTicket takes the place of a ticket for a client that holds no lease. A busy member fails its handshake with
// ErrBusy instead of keeping it queued.
const NoTicket = "coordd-new"

// ticketFormat captures the group, which is a policy rule or the members. A MAC of it follows.
var ticketFormat = regexp.MustCompile(`^` + ticketPrefix + `([0-9a-f]{16})[0-9a-f]{24}$`)

// TicketFor returns the reconnect ticket for the rule of an authenticated connection, given its LocalAddr.
// It returns "" if the connection has no Gate, or the Gate has no key yet.
func TicketFor(local net.Addr) string {
	a, ok := local.(gatedAddr)
	if !ok {
		return ""
	}
	group := ruleGroup
	if q := a.conn.rule.Load(); q != nil {
		group += q.ID
	}
	return a.conn.gate.ticket(group)
}

type ticketKey struct{}

// WithTicket returns a context that makes mux.Dial present a ticket from TicketFor. It ignores a malformed one.
func WithTicket(ctx context.Context, ticket string) context.Context {
	if ticket != NoTicket && !ticketFormat.MatchString(ticket) {
		return ctx
	}
	return context.WithValue(ctx, ticketKey{}, ticket)
}

// ticketToPresent returns the ticket for a new outgoing connection, or "".
func ticketToPresent(ctx context.Context, conn net.Conn) string {
	if a, ok := conn.LocalAddr().(gatedAddr); ok {
		return a.conn.gate.ticket(memberGroup)
	}
	ticket, _ := ctx.Value(ticketKey{}).(string)
	return ticket
}

// ticket hides the group behind a MAC. Tickets are not encrypted, and a plain hash would confirm a guess.
func (g *Gate) ticket(group string) string {
	return g.sign(hex.EncodeToString(ticketMAC(g.Secret(), "group "+group)[:8]))
}

func (g *Gate) sign(id string) string {
	secret := g.Secret()
	if secret == nil {
		return ""
	}
	return fmt.Sprintf("%s%s%x", ticketPrefix, id, ticketMAC(secret, id)[:12])
}

func ticketMAC(secret []byte, text string) []byte {
	key := sha256.Sum256(append([]byte(ticketPrefix), secret...)) // the secret also signs proofs
	mac := hmac.New(sha256.New, key[:])
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

// acceptTicket reports whether the first ticket among the protocols of c's ClientHello is valid.
func (c *gatedConn) acceptTicket(protos []string) bool {
	i := slices.IndexFunc(protos, func(p string) bool { return strings.HasPrefix(p, ticketPrefix) })
	if i < 0 {
		return false
	}

	parts := ticketFormat.FindStringSubmatch(protos[i])
	if parts == nil || !hmac.Equal([]byte(protos[i]), []byte(c.gate.sign(parts[1]))) {
		return false
	}

	c.gate.mu.Lock()
	defer c.gate.mu.Unlock()
	c.ticket = parts[1]
	c.admitted.Store(true)
	return true
}
