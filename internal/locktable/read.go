package locktable

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/logging"
)

// Config says where the table is. Credentials come from the SDK's ordinary chain.
type Config struct {
	Table    string
	Endpoint string // URL of another DynamoDB than the region's; empty: that one
	Region   string // empty: from AWS_REGION or the profile
	Profile  string // of the shared configuration; empty: AWS_PROFILE, or the default one
}

// Table is a table of locks, for reading. It is to be closed.
type Table struct {
	client *sdk.Client
	name   string
	idle   func() // closes connections that nobody uses
}

// Close closes the connections.
func (t *Table) Close() { t.idle() }

// Open returns the table. It asks DynamoDB nothing yet.
func Open(ctx context.Context, c Config) (*Table, error) {
	if c.Endpoint != "" {
		if u, err := url.Parse(c.Endpoint); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
			return nil, fmt.Errorf("endpoint %q: want a URL such as http://127.0.0.1:8000", c.Endpoint)
		}
	}
	loaded, err := config.LoadDefaultConfig(ctx, config.WithRegion(c.Region), config.WithSharedConfigProfile(c.Profile), config.WithLogger(logging.Nop{}))
	if err != nil {
		return nil, fmt.Errorf("configuration of the AWS SDK: %w", err)
	}
	if loaded.Region == "" {
		return nil, errors.New("no AWS region: give one, or set AWS_REGION, or the region of the profile")
	}
	network, ok := loaded.HTTPClient.(*awshttp.BuildableClient) // with the proxy and the certificates of the environment
	if !ok {
		network = awshttp.NewBuildableClient()
	}
	transport := network.GetTransport()
	client := sdk.NewFromConfig(loaded, func(o *sdk.Options) {
		o.HTTPClient = &http.Client{Transport: transport}
		if c.Endpoint != "" {
			o.BaseEndpoint = &c.Endpoint
		}
	})
	return &Table{client, c.Table, transport.CloseIdleConnections}, nil
}

// patience is how long one call may take, its repeats included.
const patience = 15 * time.Second

// Read reads the whole table by consistent reads, the generator's item after all others,
// and judges it as of now. It needs the permissions dynamodb:DescribeTable, Scan and
// GetItem. Errors match ErrNotImportable where the table is not one that can be imported.
func (t *Table) Read(ctx context.Context, names Names, now time.Time) (Findings, error) {
	if err := t.keyed(ctx, names); err != nil {
		return Findings{}, err
	}
	judge := newAnalyzer(names, now)
	var after map[string]types.AttributeValue
	for first := true; first || after != nil; first = false {
		var page *sdk.ScanOutput
		err := t.ask(ctx, func(ctx context.Context) (err error) {
			page, err = t.client.Scan(ctx, &sdk.ScanInput{TableName: &t.name, ConsistentRead: aws.Bool(true), ExclusiveStartKey: after})
			return err
		})
		if err != nil {
			return Findings{}, err
		}
		for _, item := range page.Items {
			judge.Add(itemOf(item))
		}
		after = page.LastEvaluatedKey
	}
	if names.Generator != "" {
		var got *sdk.GetItemOutput
		err := t.ask(ctx, func(ctx context.Context) (err error) {
			key := map[string]types.AttributeValue{names.Key: &types.AttributeValueMemberS{Value: names.Generator}}
			got, err = t.client.GetItem(ctx, &sdk.GetItemInput{TableName: &t.name, ConsistentRead: aws.Bool(true), Key: key})
			return err
		})
		if err != nil {
			return Findings{}, err
		}
		judge.Generator(itemOf(got.Item))
	}
	return judge.Findings()
}

// keyed checks that locks are found by the key, and by nothing else.
func (t *Table) keyed(ctx context.Context, names Names) error {
	var d *sdk.DescribeTableOutput
	err := t.ask(ctx, func(ctx context.Context) (err error) {
		d, err = t.client.DescribeTable(ctx, &sdk.DescribeTableInput{TableName: &t.name})
		return err
	})
	if err != nil {
		return err
	}
	keys := d.Table.KeySchema
	hash := aws.ToString(keys[0].AttributeName)
	switch {
	case len(keys) > 1:
		return fmt.Errorf("%w: %s has a sort key, %s, and each key of both would be a lock", ErrNotImportable, t.name, aws.ToString(keys[1].AttributeName))
	case hash != names.Key:
		return fmt.Errorf("%w: the key of %s is %s, not %s; name it by --key-attribute", ErrNotImportable, t.name, hash, names.Key)
	}
	for _, a := range d.Table.AttributeDefinitions {
		if aws.ToString(a.AttributeName) == hash && a.AttributeType != types.ScalarAttributeTypeS {
			return fmt.Errorf("%w: the key of %s, %s, is no text (S) but of type %s", ErrNotImportable, t.name, hash, a.AttributeType)
		}
	}
	return nil
}

// ask makes a call, and says in a few words what became of one that failed.
func (t *Table) ask(ctx context.Context, call func(context.Context) error) error {
	limited, cancel := context.WithTimeoutCause(ctx, patience, fmt.Errorf("no answer within %v", patience))
	defer cancel()
	err := call(limited)
	if err == nil {
		return nil
	}
	if answer, ok := errors.AsType[smithy.APIError](err); ok {
		err = fmt.Errorf("%s: %s", answer.ErrorCode(), answer.ErrorMessage())
	} else if limited.Err() != nil {
		err = context.Cause(limited)
	}
	return fmt.Errorf("table %s could not be read: %w", t.name, err)
}

// itemOf is an item without the SDK's types; nil: there is none.
func itemOf(attributes map[string]types.AttributeValue) Item {
	if attributes == nil {
		return nil
	}
	item := Item{}
	for name, a := range attributes {
		item[name] = valueOf(a)
	}
	return item
}

func valueOf(a types.AttributeValue) Value {
	switch a := a.(type) {
	case *types.AttributeValueMemberN:
		return Value{"N", a.Value}
	case *types.AttributeValueMemberS:
		return Value{"S", a.Value}
	case *types.AttributeValueMemberB:
		return Value{Type: "B"}
	case *types.AttributeValueMemberBOOL:
		return Value{"BOOL", fmt.Sprint(a.Value)}
	case *types.AttributeValueMemberNULL:
		return Value{Type: "NULL"}
	case *types.AttributeValueMemberL:
		return Value{Type: "L"}
	case *types.AttributeValueMemberM:
		return Value{Type: "M"}
	}
	return Value{Type: "a set"}
}
