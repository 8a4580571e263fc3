package main

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go/logging"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/dynamodb"
)

// dynamoLedger stores one item per invoice and a cursor item with the next customer.
type dynamoLedger struct {
	client *sdk.Client
	table  string
	guard  *dynamodb.Guard
	night  string
}

// openDynamoDB uses the AWS SDK's default region and credentials.
func openDynamoDB(ctx context.Context, o *options) (ledger, error) {
	c, err := config.LoadDefaultConfig(ctx, config.WithLogger(logging.Nop{})) // the SDK logs a warning for each DynamoDB Local error
	if err != nil {
		return nil, err
	}
	client := sdk.NewFromConfig(c, func(s *sdk.Options) {
		if o.at != "" {
			s.BaseEndpoint = &o.at
		}
	})
	return &dynamoLedger{client, o.table, dynamodb.New(client, o.table, o.lease), o.night}, nil
}

func (l *dynamoLedger) prepare(ctx context.Context) error {
	_, err := l.client.CreateTable(ctx, &sdk.CreateTableInput{
		TableName:            &l.table,
		BillingMode:          types.BillingModePayPerRequest,
		AttributeDefinitions: []types.AttributeDefinition{{AttributeName: aws.String("id"), AttributeType: types.ScalarAttributeTypeS}},
		KeySchema:            []types.KeySchemaElement{{AttributeName: aws.String("id"), KeyType: types.KeyTypeHash}},
	})
	if _, exists := errors.AsType[*types.ResourceInUseException](err); err != nil && !exists {
		return err
	}
	return sdk.NewTableExistsWaiter(l.client).Wait(ctx, &sdk.DescribeTableInput{TableName: &l.table}, time.Minute)
}

func (l *dynamoLedger) next(ctx context.Context) (int, error) {
	cursor, err := l.guard.Get(ctx, l.id("cursor")) // Get claims the fence before it reads
	if errors.Is(err, guard.ErrNotFound) {
		return 1, nil
	}
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(string(cursor))
}

func (l *dynamoLedger) bill(ctx context.Context, customer int, by string) error {
	f, err := guard.From(ctx, l.guard.Scope())
	if err != nil {
		return err
	}
	return l.guard.Transact(ctx,
		l.put(item{"id": text(l.invoice(customer)), "by": text(by), "token": number(uint64(f.Token))}),
		l.put(item{"id": text(l.id("cursor")), "data": text(strconv.Itoa(customer + 1))}))
}

type item = map[string]types.AttributeValue

func text(s string) types.AttributeValue { return &types.AttributeValueMemberS{Value: s} }

func number(n uint64) types.AttributeValue {
	return &types.AttributeValueMemberN{Value: strconv.FormatUint(n, 10)}
}

func (l *dynamoLedger) put(i item) types.TransactWriteItem {
	return types.TransactWriteItem{Put: &types.Put{TableName: &l.table, Item: i}}
}

func (l *dynamoLedger) invoices(ctx context.Context) (all []invoice, err error) {
	for customer := 1; customer <= customers; customer++ {
		out, err := l.client.GetItem(ctx, &sdk.GetItemInput{
			TableName: &l.table, Key: item{"id": text(l.invoice(customer))}, ConsistentRead: aws.Bool(true),
		})
		if err != nil {
			return nil, err
		}
		by, ok := out.Item["by"].(*types.AttributeValueMemberS)
		token, ok2 := out.Item["token"].(*types.AttributeValueMemberN)
		if !ok || !ok2 {
			continue // not billed yet
		}
		t, err := tokens.Parse(token.Value)
		if err != nil {
			return nil, err
		}
		all = append(all, invoice{customer, by.Value, t})
	}
	return all, nil
}

func (l *dynamoLedger) id(name string) string { return l.night + "/" + name }

func (l *dynamoLedger) invoice(customer int) string {
	return l.id("invoice-" + strconv.Itoa(customer))
}

func (l *dynamoLedger) fence() guard.Guard { return l.guard }

func (l *dynamoLedger) close() error { return nil }

func (l *dynamoLedger) String() string {
	return "DynamoDB table " + l.table
}
