package check_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/postgres"
)

func ExampleRun() {
	store, err := postgres.Open(postgres.Config{Host: "db.example.com", Database: "app", User: "coordd"})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()

	limits := check.Limits{Warn: 100 * time.Millisecond, Reason: "renewals wait for the store after a takeover"}
	report := check.Run(context.Background(), store, limits)

	for _, finding := range report.Findings {
		fmt.Println(finding)
	}
	fmt.Println("usable:", report.Severity() != check.Failed)
}
