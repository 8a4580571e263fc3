// Package locktabletest creates conventional lock tables in DynamoDB Local and simulates workers.
package locktabletest

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
)

// Item is an item of the table.
type Item = map[string]types.AttributeValue

// N returns a number attribute.
func N(number string) types.AttributeValue { return &types.AttributeValueMemberN{Value: number} }

// S returns a string attribute.
func S(text string) types.AttributeValue { return &types.AttributeValueMemberS{Value: text} }

// Table is a lock table keyed by LockKey.
type Table struct {
	Name string

	t      testing.TB
	client *sdk.Client
}

// New creates a table in the DynamoDB Local at endpoint. If sort is not empty, it names a sort key.
func New(t testing.TB, endpoint, name, sort string) *Table {
	t.Helper()
	transport := &http.Transport{}
	t.Cleanup(transport.CloseIdleConnections)
	table := &Table{name, t, sdk.New(sdk.Options{
		BaseEndpoint: &endpoint, Region: "local", HTTPClient: &http.Client{Transport: transport},
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{AccessKeyID: "local", SecretAccessKey: "local"}, nil
		}),
	})}

	in := &sdk.CreateTableInput{
		TableName: &name, BillingMode: types.BillingModePayPerRequest,
		KeySchema: []types.KeySchemaElement{
			{AttributeName: aws.String("LockKey"), KeyType: types.KeyTypeHash},
		},
		AttributeDefinitions: []types.AttributeDefinition{
			{AttributeName: aws.String("LockKey"), AttributeType: types.ScalarAttributeTypeS},
		},
	}
	if sort != "" {
		in.KeySchema = append(in.KeySchema, types.KeySchemaElement{AttributeName: &sort, KeyType: types.KeyTypeRange})
		in.AttributeDefinitions = append(in.AttributeDefinitions,
			types.AttributeDefinition{AttributeName: &sort, AttributeType: types.ScalarAttributeTypeS})
	}
	if _, err := table.client.CreateTable(t.Context(), in); err != nil {
		t.Fatal(err)
	}
	return table
}

// Put writes an item unconditionally.
func (l *Table) Put(item Item) {
	l.t.Helper()
	if _, err := l.client.PutItem(l.t.Context(), &sdk.PutItemInput{TableName: &l.Name, Item: item}); err != nil {
		l.t.Fatal(err)
	}
}

// NextToken increments the counter, as a worker does before an acquire. It is safe for concurrent
// use.
func (l *Table) NextToken(ctx context.Context) (uint64, error) {
	out, err := l.client.UpdateItem(ctx, &sdk.UpdateItemInput{
		TableName: &l.Name, Key: Item{"LockKey": S("FencingTokenGenerator")},
		UpdateExpression:          aws.String("ADD TokenValue :inc"),
		ExpressionAttributeValues: Item{":inc": N("1")},
		ReturnValues:              types.ReturnValueUpdatedNew,
	})
	if err != nil {
		return 0, err
	}
	return strconv.ParseUint(out.Attributes["TokenValue"].(*types.AttributeValueMemberN).Value, 10, 64)
}

// Acquire gets a token and writes the lock's item if the lock is free. Times are truncated to
// seconds. It returns the token and whether the lock was acquired.
func (l *Table) Acquire(lock, session string, now, until time.Time) (token uint64, ok bool) {
	l.t.Helper()
	token, err := l.NextToken(l.t.Context())
	if err != nil {
		l.t.Fatal(err)
	}

	_, err = l.client.PutItem(l.t.Context(), &sdk.PutItemInput{
		TableName: &l.Name,
		Item: Item{
			"LockKey": S(lock), "SessionId": S(session),
			"ExpirationTime": N(strconv.FormatInt(until.Unix(), 10)), "FencingToken": N(strconv.FormatUint(token, 10)),
		},
		ConditionExpression:       aws.String("attribute_not_exists(LockKey) OR ExpirationTime < :now"),
		ExpressionAttributeValues: Item{":now": N(strconv.FormatInt(now.Unix(), 10))},
	})
	if _, held := errors.AsType[*types.ConditionalCheckFailedException](err); held {
		return token, false
	}
	if err != nil {
		l.t.Fatal(err)
	}
	return token, true
}

// Content returns all items as a string, in a stable order.
func (l *Table) Content() string {
	l.t.Helper()
	var items []string
	pages := sdk.NewScanPaginator(l.client, &sdk.ScanInput{TableName: &l.Name, ConsistentRead: aws.Bool(true)})
	for pages.HasMorePages() {
		page, err := pages.NextPage(l.t.Context())
		if err != nil {
			l.t.Fatal(err)
		}
		for _, item := range page.Items {
			b, err := json.Marshal(item)
			if err != nil {
				l.t.Fatal(err)
			}
			items = append(items, string(b))
		}
	}

	slices.Sort(items)
	b, _ := json.Marshal(items)
	return string(b)
}
