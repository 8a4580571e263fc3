package setup_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
)

func ExampleInit() {
	stores := []replicated.Replica{
		{Name: "PostgreSQL", Site: "aws", Store: arbiter.NewMemory()}, // in production, from postgres.Open
	}

	info, err := setup.Init(context.Background(), stores, setup.Settings{Lease: 3 * time.Second}, replicated.Options{})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(info.Settings.Lease, info.Claimed)

	// Save info.ID. Each member opens the arbiter with it, for node.Config.Arbiter.
	store := replicated.New(info.ID, stores, nil)
	defer store.Close()
	// Output: 3s false
}
