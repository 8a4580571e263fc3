package cosmoslocal

import (
	"strings"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(Main(m)) }

func TestSelfCheckDetectsMissingFixes(t *testing.T) {
	Endpoint(t) // skips in the fast tier
	original := program
	defer func() { program = original }()
	for _, tt := range []struct{ fix, without, want string }{
		{`wrap("batch-documents"`, `(() => 0)("batch-documents"`, "batch with a failing second operation"},
		{"Object.assign(coll.documents, before)", "0", "not atomic"},
		{"patches.patchOperation = (coll", "patches.unused = (coll", "cross partitions"},
	} {
		program = strings.Replace(original, tt.fix, tt.without, 1)
		p, err := start()
		if err == nil {
			p.Stop()
		}
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("without %s: got %v, want an error containing %q", tt.fix, err, tt.want)
		}
	}
}
