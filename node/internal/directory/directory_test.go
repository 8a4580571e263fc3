package directory

import (
	"fmt"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

func TestDirectoryClosesUnusedConnections(t *testing.T) {
	d := New(Config{Clock: clock.NewRuntime(), Network: transport.TCP()})
	defer d.Close()
	dialed := func(id string) {
		t.Helper()
		e, ok := d.Get(id)
		if !ok {
			t.Fatalf("%s is not known", id)
		}
		if _, err := d.Dial(e.Address); err != nil {
			t.Fatal(err)
		}
	}
	for starts := range uint64(10) {
		d.RecordContact(&peerv1.Node{
			Name: "n2", ServerId: "n2.00", Address: fmt.Sprintf("10.0.0.2:%d", starts), StartCount: starts,
		}, func(*Peer) {})
		dialed("n2.00")
		d.Hint(identity.Member{ServerID: "n3.00", Address: fmt.Sprintf("10.0.0.3:%d", starts), StartCount: starts + 1})
		dialed("n3.00")
		former := fmt.Sprintf("n4.%02d", starts)
		d.Hint(identity.Member{ServerID: former, Address: "10.0.0.4:" + former, StartCount: 1})
		dialed(former)
		d.Forget(func(e Peer) bool { return e.ID == former })
	}
	if got := len(d.conns); got != 2 {
		t.Errorf("got %d connections to 2 members", got)
	}
}

// Gossip hints carry no start count.
func TestHintDoesNotReplaceNewerAddress(t *testing.T) {
	d := New(Config{Clock: clock.NewRuntime(), Network: transport.TCP()})
	d.Hint(identity.Member{ServerID: "n2.1", Address: "10.0.0.2:1", StartCount: 7})
	d.Hint(identity.Member{ServerID: "n2.1", Address: "10.9.9.9:2"})
	d.Hint(identity.Member{ServerID: "n3.1", Address: "10.0.0.3:3"})
	for id, want := range map[string]string{"n2.1": "10.0.0.2:1", "n3.1": "10.0.0.3:3"} {
		if got, _ := d.Get(id); got.Address != want {
			t.Errorf("address of %s: got %q, want %q", id, got.Address, want)
		}
	}
}
