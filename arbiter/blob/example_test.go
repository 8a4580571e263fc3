package blob_test

import (
	"log"
	"log/slog"
	"os"

	"github.com/coordd/coordd/arbiter/blob"
	"github.com/coordd/coordd/arbiter/replicated"
)

// This opens an arbiter of one store, which coordd arbiter init has created.
func ExampleOpen() {
	store, err := blob.Open(blob.Config{Account: "example", Container: "coordd"})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()

	stores := []replicated.Replica{{Name: "Blob Storage", Site: "azure", Store: store}}

	arb := replicated.New(os.Getenv("ARBITER_ID"), stores, slog.Default()) // for node.Config.Arbiter
	defer arb.Close()
}
