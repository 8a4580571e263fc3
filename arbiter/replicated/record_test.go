package replicated

import (
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/golden"
)

func TestRecordEncodingIsFixed(t *testing.T) {
	golden.Encodings(t, "record-level1", record{Store: "s", Promised: ballot{1, 2, 3}, Accepted: proposal{
		Ballot: ballot{4, 5, 6}, Version: 7, History: []byte{8}, Damaged: true, Nonce: arbiter.Nonce{9},
		Data: []byte("data"),
	}}.write().Data)
}
