package member_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"

	"github.com/coordd/coordd/client"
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

// The replicas share the accounts, and forward each request to the one that has its account. That
// replica acquires the account's lease from its own memory.
func Example_share() {
	ctx := context.Background()

	m, err := member.Open(ctx, "/etc/coordd/coordd.yaml")
	if err != nil {
		log.Fatal(err)
	}
	defer m.Close(ctx)

	const parts = 24
	c := m.Client()
	self := os.Getenv("POD_IP") + ":8080"

	stopped := make(chan error, 2)
	go func() {
		keep := func(context.Context, int) error { return nil }
		stopped <- c.Share(ctx, "accounts", parts, keep, client.WithAttributes([]byte(self)))
	}()

	mux := http.NewServeMux()
	mux.HandleFunc("POST /settle/{account}", func(w http.ResponseWriter, r *http.Request) {
		account := r.PathValue("account")
		part := client.PartOf(account, parts)

		holder, known := c.PartHolder("accounts", part)
		if known && !holder.Local && r.Header.Get("Coordd-Forwarded") == "" {
			r.Header.Set("Coordd-Forwarded", "1")
			target := &url.URL{Scheme: "http", Host: string(holder.Attributes)}
			httputil.NewSingleHostReverseProxy(target).ServeHTTP(w, r)
			return
		}

		settle := func(context.Context) error { return nil } // writes through a guard

		name := client.PartDomain("accounts", part) + "/" + account
		if err := c.Run(r.Context(), name, settle); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})

	go func() { stopped <- http.ListenAndServe(self, mux) }()
	log.Print(<-stopped)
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
