package dynamodb_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/dynamodb"
)

// ctx is the context of the lease "nightly-billing".
func Example() {
	bill := func(ctx context.Context, client *sdk.Client) error {
		g := dynamodb.New(client, "billing", "nightly-billing")
		night, err := g.Get(ctx, "cursor") // claims first
		if err != nil && !errors.Is(err, guard.ErrNotFound) {
			return err
		}
		invoice := types.Put{
			TableName: aws.String("invoices"),
			Item: map[string]types.AttributeValue{
				"customer": &types.AttributeValueMemberS{Value: "c-17"},
				"night":    &types.AttributeValueMemberS{Value: string(night)},
			},
			ConditionExpression: aws.String("attribute_not_exists(customer)"),
		}
		total := types.Update{
			TableName: aws.String("accounts"),
			Key: map[string]types.AttributeValue{
				"customer": &types.AttributeValueMemberS{Value: "c-17"},
			},
			UpdateExpression: aws.String("ADD invoices :one"),
			ExpressionAttributeValues: map[string]types.AttributeValue{
				":one": &types.AttributeValueMemberN{Value: "1"},
			},
		}
		err = g.Transact(ctx, types.TransactWriteItem{Put: &invoice}, types.TransactWriteItem{Update: &total})
		if condErr := new(dynamodb.ConditionError); errors.As(err, &condErr) && !errors.Is(err, guard.ErrUnknown) {
			return fmt.Errorf("operation %d: invoice already exists: %w", condErr.Index, err)
		}
		return err // guard.ErrStale if a newer holder has claimed
	}
	_ = bill
}

// A command started by `coordd run` reads its token from the environment.
func Example_fromEnv() {
	save := func(ctx context.Context, client *sdk.Client, data []byte) error {
		f, err := guard.FromEnv()
		if err != nil {
			return err
		}
		g := dynamodb.New(client, "documents", f.Scope, dynamodb.PerItem(), dynamodb.Key("name"))
		return g.Put(guard.With(ctx, f), "report", data)
	}
	_ = save
}
