package cosmoslocal

import (
	"strings"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(Main(m)) }

// An emulator with the faults that the one of npm has is refused, and the check says why.
func TestFaultsAreFound(t *testing.T) {
	Endpoint(t) // skips
	right := program
	defer func() { program = right }()
	for _, tt := range []struct{ repair, without, want string }{
		{`wrap("batch-documents"`, `(() => 0)("batch-documents"`, "a batch"},
		{"Object.assign(coll.documents, before)", "0", "not atomic"},
		{"patches.patchOperation = (coll", "patches.unused = (coll", "beyond their partition"},
	} {
		program = strings.Replace(right, tt.repair, tt.without, 1)
		p, err := start()
		if err == nil {
			p.Stop()
		}
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("without %s: got %v, want an error that says %q", tt.repair, err, tt.want)
		}
	}
}
