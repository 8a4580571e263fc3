package member_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"

	"github.com/coordd/coordd/member"
)

// A cluster of one member needs no stores.
func Example() {
	dir, err := os.MkdirTemp("", "coordd")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)

	ctx := context.Background()

	m, err := member.Open(ctx, "",
		member.WithSetting("name", "n1"),
		member.WithSetting("listen", "127.0.0.1:0"),
		member.WithSetting("data-dir", dir),
		member.WithSetting("bootstrap", "true"))
	if err != nil {
		log.Print(err)
		return
	}
	defer m.Close(ctx)

	err = m.Client().Run(ctx, "billing/nightly", func(context.Context) error {
		fmt.Println("holding the lease")
		return nil
	})
	if err != nil {
		log.Print(err)
	}
	// Output: holding the lease
}

// All replicas of a service open the same file from coordd init.
func ExampleOpen() {
	ctx := context.Background()

	m, err := member.Open(ctx, "/etc/coordd/coordd.yaml")
	if err != nil {
		log.Fatal(err)
	}
	defer m.Close(ctx)

	// The readiness probe is /coordd/readyz, and the status page is /coordd/ui/.
	mux := http.NewServeMux()
	mux.Handle("/coordd/", http.StripPrefix("/coordd", m.Handler()))

	log.Print(http.ListenAndServe("127.0.0.1:8080", mux))
}

// Without a file, variables such as COORDD_LISTEN and COORDD_CERT supply the other settings.
func ExampleWithStores() {
	ctx := context.Background()

	m, err := member.Open(ctx, "",
		member.WithStores(os.Getenv("ARBITER_ID"), "postgres://app@db.example.com/app"),
		member.WithEphemeral())
	if err != nil {
		log.Fatal(err)
	}
	defer m.Close(ctx)

	if err := m.Node().WaitReady(ctx); err != nil {
		log.Print(err)
	}
}
