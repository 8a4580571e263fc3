package postgres_test

import (
	"log"
	"log/slog"
	"os"

	"github.com/coordd/coordd/arbiter/postgres"
	"github.com/coordd/coordd/arbiter/replicated"
)

// This opens an arbiter of one store, which coordd arbiter init has created.
func ExampleOpen() {
	store, err := postgres.Open(postgres.Config{
		Host:         "db.example.com",
		Database:     "app",
		User:         "coordd",
		PasswordFile: "/run/secrets/db-password",
	})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()

	stores := []replicated.Replica{{Name: "PostgreSQL", Site: "office", Store: store}}

	arb := replicated.New(os.Getenv("ARBITER_ID"), stores, slog.Default()) // for node.Config.Arbiter
	defer arb.Close()
}
