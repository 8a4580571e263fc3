package memsnapshot

import (
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/hashicorp/raft"
)

func TestStoreKeepsTheHighestAndTheLastSnapshot(t *testing.T) {
	var s Store
	for _, index := range []uint64{1, 30, 2} {
		sink, err := s.Create(1, index, 1, raft.Configuration{}, 0, nil)
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprint(sink, index)
		if err := errors.Join(sink.Close(), sink.Close()); err != nil { // by the FSM and by Raft
			t.Fatal(err)
		}
	}
	metas, _ := s.List()
	var got string
	for _, m := range metas {
		_, r, err := s.Open(m.ID)
		if err != nil {
			t.Fatal(err)
		}
		content, _ := io.ReadAll(r)
		got += fmt.Sprintf("%s (%d B);", content, m.Size)
	}
	if want := "30 (2 B);2 (1 B);"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
