package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/smithy-go/logging"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/leases/clock"
)

// DefaultTimeout is 5 s. It limits a call, unless the caller's context sets a tighter limit.
const DefaultTimeout = remote.DefaultTimeout

// Config locates the table. Credentials come from the SDK's default chain: environment, profile,
// web identity, container, instance.
type Config struct {
	Table    string
	Endpoint string        // URL that overrides the regional endpoint
	Region   string        // default: AWS_REGION or the profile's region
	Profile  string        // shared config profile; default: AWS_PROFILE or "default"
	Timeout  time.Duration // limit per call, including retries; default: DefaultTimeout
	Log      *slog.Logger  // default: discard
	Clock    clock.Clock   // default: the system clock
}

// Open loads the SDK configuration and returns a store. It sends no request to DynamoDB. Use
// check.Run to verify the table.
func Open(ctx context.Context, c Config) (*Store, error) {
	return open(ctx, c, nil)
}

// open is Open with an optional HTTP transport and SDK options, for tests.
func open(
	ctx context.Context, c Config, rt http.RoundTripper, more ...func(*config.LoadOptions) error,
) (*Store, error) {
	switch {
	case c.Table == "":
		return nil, errors.New("DynamoDB table name is required")
	case c.Timeout < 0:
		return nil, fmt.Errorf("invalid timeout %v: must not be negative", c.Timeout)
	}

	var at string
	if c.Endpoint != "" {
		u, err := remote.ParseEndpoint(c.Endpoint)
		if err != nil {
			return nil, fmt.Errorf("invalid endpoint: %w", err)
		}
		at = " at " + u.Host
	}

	more = append(more, config.WithRegion(c.Region), config.WithSharedConfigProfile(c.Profile),
		config.WithLogger(logging.Nop{}))
	sdkConfig, err := config.LoadDefaultConfig(ctx, more...)
	if err != nil {
		return nil, fmt.Errorf("cannot load the AWS configuration: %w", err)
	}
	if sdkConfig.Region == "" {
		return nil, errors.New("no AWS region: specify one, set AWS_REGION or add a region to the profile")
	}

	buildable, ok := sdkConfig.HTTPClient.(*awshttp.BuildableClient) // has AWS_CA_BUNDLE
	if !ok {
		buildable = awshttp.NewBuildableClient()
	}
	if rt == nil {
		rt = remote.NewPool(buildable.GetTransport())
	}

	client := remote.Client(rt)
	s := &Store{table: c.Table, credentials: newCredentials(sdkConfig, more), calls: remote.NewCaller(remote.Options{
		Name: "DynamoDB table " + c.Table + " in " + sdkConfig.Region + at, Provider: arbiter.AWS,
		Timeout: c.Timeout, Log: c.Log, Clock: c.Clock, DropIdle: client.CloseIdleConnections,
	})}

	s.client = sdk.NewFromConfig(sdkConfig, func(o *sdk.Options) {
		o.Retryer = aws.NopRetryer{}
		o.RetryMaxAttempts = 0
		o.HTTPClient = client
		o.Credentials = aws.CredentialsProviderFunc(s.credentials.Get)
		o.Logger = logging.LoggerFunc(func(kind logging.Classification, format string, args ...any) {
			s.calls.Log.Debug("aws sdk: "+fmt.Sprintf(format, args...), "kind", kind)
		})
		if c.Endpoint != "" {
			o.BaseEndpoint = &c.Endpoint
		}
	})
	return s, nil
}
