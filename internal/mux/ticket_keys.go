package mux

import (
	"crypto/hmac"
	"crypto/rand"
	"encoding/hex"
	"net"
	"sync"
)

// TicketKeys tell the reconnect tickets of current members from those that a former one forges with the cluster's
// secret. Each member has a key, and replaces it after a revocation. It gives the key to the other members, which
// never pass it on, because they may still trust the former member. It is safe for concurrent use.
type TicketKeys struct {
	own      []byte   // nil until the first revocation
	others   sync.Map // keys by member name
	replaced chan struct{}
}

// TicketKeys returns the keys in use. A caller of Trust must get them before it asks a member for its key, so that
// a late response from a revoked member has no effect.
func (g *Gate) TicketKeys() *TicketKeys { return g.ticketKeys.Load() }

// ReplaceTicketKeys creates a key, and forgets those of the other members. Call it after CloseRevoked.
func (g *Gate) ReplaceTicketKeys() {
	old := g.ticketKeys.Swap(&TicketKeys{own: []byte(rand.Text()), replaced: make(chan struct{})})
	close(old.replaced)
}

// TicketsReplaced returns a channel that is closed when earlier results of TicketFor become outdated. It is nil if
// the connection has no Gate.
func TicketsReplaced(local net.Addr) <-chan struct{} {
	if a, ok := local.(gatedAddr); ok {
		return a.conn.gate.TicketKeys().replaced
	}
	return nil
}

// Own returns this member's key, or nil if it has none. The caller must not modify it.
func (k *TicketKeys) Own() []byte { return k.own }

// Trust records another member's latest result of Own.
func (k *TicketKeys) Trust(member string, key []byte) {
	if len(key) == 0 {
		k.others.Delete(member)
	} else {
		k.others.Store(member, key)
	}
}

// verify reports whether mac is the issuerMAC of id with a current key. Without a revocation, any mac is.
func (k *TicketKeys) verify(id, mac string) bool {
	matches := func(key []byte) bool { return hmac.Equal([]byte(mac), []byte(issuerMAC(key, id))) }
	if k.own == nil || matches(k.own) {
		return true
	}
	for _, key := range k.others.Range {
		if matches(key.([]byte)) {
			return true
		}
	}
	return false
}

func issuerMAC(key []byte, id string) string { return hex.EncodeToString(ticketMAC(key, id)[:4]) }
