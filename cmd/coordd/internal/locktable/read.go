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

// Config locates the table. Credentials come from the SDK's default chain.
type Config struct {
	Table    string
	Endpoint string // URL that overrides the regional endpoint
	Region   string // default: AWS_REGION or the profile's region
	Profile  string // shared config profile; default: AWS_PROFILE or "default"
}

// Table is a read-only client for a lock table. Call Close when done.
type Table struct {
	client    *sdk.Client
	name      string
	closeIdle func()
}

// Close closes idle connections.
func (t *Table) Close() { t.closeIdle() }

// Open loads the SDK configuration. It sends no request to DynamoDB.
func Open(ctx context.Context, c Config) (*Table, error) {
	if c.Endpoint != "" {
		if u, err := url.Parse(c.Endpoint); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
			return nil, fmt.Errorf("invalid endpoint %q: want a URL such as http://127.0.0.1:8000", c.Endpoint)
		}
	}

	loaded, err := config.LoadDefaultConfig(ctx, config.WithRegion(c.Region),
		config.WithSharedConfigProfile(c.Profile), config.WithLogger(logging.Nop{}))
	if err != nil {
		return nil, fmt.Errorf("cannot load the AWS configuration: %w", err)
	}
	if loaded.Region == "" {
		return nil, errors.New("no AWS region: specify one, set AWS_REGION or add a region to the profile")
	}

	network, ok := loaded.HTTPClient.(*awshttp.BuildableClient) // has the environment's proxy and certificates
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

// callTimeout limits one call, including retries.
const callTimeout = 15 * time.Second

// Read scans the table with consistent reads, then reads the counter again. now determines which
// locks are live. Read needs dynamodb:DescribeTable, Scan and GetItem. Errors about the table's
// schema or content match ErrNotImportable.
func (t *Table) Read(ctx context.Context, names Names, now time.Time) (Findings, error) {
	if err := t.checkKey(ctx, names); err != nil {
		return Findings{}, err
	}

	an := newAnalyzer(names, now)
	var after map[string]types.AttributeValue
	for first := true; first || after != nil; first = false {
		in := &sdk.ScanInput{TableName: &t.name, ConsistentRead: aws.Bool(true), ExclusiveStartKey: after}
		page, err := call(ctx, t, t.client.Scan, in)
		if err != nil {
			return Findings{}, err
		}
		for _, item := range page.Items {
			an.Add(itemOf(item))
		}
		after = page.LastEvaluatedKey
	}
	if names.Generator != "" {
		key := map[string]types.AttributeValue{names.Key: &types.AttributeValueMemberS{Value: names.Generator}}
		in := &sdk.GetItemInput{TableName: &t.name, ConsistentRead: aws.Bool(true), Key: key}
		got, err := call(ctx, t, t.client.GetItem, in)
		if err != nil {
			return Findings{}, err
		}
		an.Generator(itemOf(got.Item))
	}
	return an.Findings()
}

// checkKey verifies that the table's only key is the string attribute names.Key.
func (t *Table) checkKey(ctx context.Context, names Names) error {
	d, err := call(ctx, t, t.client.DescribeTable, &sdk.DescribeTableInput{TableName: &t.name})
	if err != nil {
		return err
	}

	keys := d.Table.KeySchema
	hash := aws.ToString(keys[0].AttributeName)
	switch {
	case len(keys) > 1:
		return fmt.Errorf("%w: %s has sort key %s, but locks must have only a partition key",
			ErrNotImportable, t.name, aws.ToString(keys[1].AttributeName))
	case hash != names.Key:
		return fmt.Errorf("%w: the key of %s is %s, not %s; set --key-attribute",
			ErrNotImportable, t.name, hash, names.Key)
	}

	for _, a := range d.Table.AttributeDefinitions {
		if aws.ToString(a.AttributeName) == hash && a.AttributeType != types.ScalarAttributeTypeS {
			return fmt.Errorf("%w: in %s, key %s has type %s, want S (string)",
				ErrNotImportable, t.name, hash, a.AttributeType)
		}
	}
	return nil
}

// call runs an SDK operation with a timeout, and shortens the SDK's error message.
func call[In, Out any](
	ctx context.Context, t *Table, operation func(context.Context, In, ...func(*sdk.Options)) (Out, error), in In,
) (Out, error) {
	limited, cancel := context.WithTimeoutCause(ctx, callTimeout, fmt.Errorf("timed out after %v", callTimeout))
	defer cancel()
	out, err := operation(limited, in)
	if err == nil {
		return out, nil
	}
	if apiErr, ok := errors.AsType[smithy.APIError](err); ok {
		err = fmt.Errorf("%s: %s", apiErr.ErrorCode(), apiErr.ErrorMessage())
	} else if limited.Err() != nil {
		err = context.Cause(limited)
	}
	return out, fmt.Errorf("cannot read table %s: %w", t.name, err)
}

// itemOf converts an SDK item. It returns nil for a missing item.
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
	return Value{Type: "set"}
}
