package node

import (
	"fmt"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

func TestAddressBookClosesUnusedConnections(t *testing.T) {
	b := newAddressBook("n1.00", clock.NewRuntime())
	defer b.close()
	dialed := func(id string) {
		t.Helper()
		e, ok := b.get(id)
		if !ok {
			t.Fatalf("%s is not known", id)
		}
		if _, err := b.dial(e.address, nil, transport.TCP()); err != nil {
			t.Fatal(err)
		}
	}
	for starts := range uint64(10) {
		b.recordContact(&peerv1.Node{Name: "n2", ServerId: "n2.00", Address: fmt.Sprintf("10.0.0.2:%d", starts), StartCount: starts}, func(*peerInfo) {})
		dialed("n2.00")
		b.hint(identity.Member{ServerID: "n3.00", Address: fmt.Sprintf("10.0.0.3:%d", starts), StartCount: starts + 1})
		dialed("n3.00")
		former := fmt.Sprintf("n4.%02d", starts)
		b.hint(identity.Member{ServerID: former, Address: "10.0.0.4:" + former, StartCount: 1})
		dialed(former)
		b.forget(func(e peerInfo) bool { return e.id == former })
	}
	if got := len(b.conns); got != 2 {
		t.Errorf("got %d connections to 2 members", got)
	}
}

// Gossip hints carry no start count.
func TestHintDoesNotReplaceNewerAddress(t *testing.T) {
	b := newAddressBook("n1.1", clock.NewRuntime())
	b.hint(identity.Member{ServerID: "n2.1", Address: "10.0.0.2:1", StartCount: 7})
	b.hint(identity.Member{ServerID: "n2.1", Address: "10.9.9.9:2"})
	b.hint(identity.Member{ServerID: "n3.1", Address: "10.0.0.3:3"})
	for id, want := range map[string]string{"n2.1": "10.0.0.2:1", "n3.1": "10.0.0.3:3"} {
		if got, _ := b.get(id); got.address != want {
			t.Errorf("address of %s: got %q, want %q", id, got.address, want)
		}
	}
}
