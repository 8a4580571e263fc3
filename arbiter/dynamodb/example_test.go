package dynamodb_test

import (
	"context"
	"log"
	"log/slog"
	"os"

	"github.com/coordd/coordd/arbiter/dynamodb"
	"github.com/coordd/coordd/arbiter/replicated"
)

// This opens an arbiter of one store, which coordd arbiter init has created.
func ExampleOpen() {
	store, err := dynamodb.Open(context.Background(), dynamodb.Config{Table: "coordd", Region: "eu-central-1"})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()

	stores := []replicated.Replica{{Name: "DynamoDB", Site: "aws", Store: store}}

	arb := replicated.New(os.Getenv("ARBITER_ID"), stores, slog.Default()) // for node.Config.Arbiter
	defer arb.Close()
}
