package dynamodb

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// tableTimeout limits the wait for a table and its backups to become ready.
	tableTimeout = 3 * time.Minute
	pollInterval = 500 * time.Millisecond
)

// Values of Finding.Check.
const (
	findingTable      = "table"
	findingKey        = "key"
	findingProtection = "deletion protection"
	findingRecovery   = "point-in-time recovery"
)

// withRetries enables the SDK's retries. Use it only for idempotent calls.
func withRetries(o *sdk.Options) { o.Retryer = retry.NewStandard() }

// admin makes one table management call, with the SDK's retries.
func admin[In, Out any](
	ctx context.Context, call func(context.Context, In, ...func(*sdk.Options)) (Out, error), in In,
) (Out, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, remote.AdminTimeout,
		fmt.Errorf("timed out after %v", remote.AdminTimeout))
	defer cancel()
	return call(ctx, in, withRetries)
}

// Create creates the table if it is missing, with on-demand billing, deletion protection and point-in-time recovery,
// and waits until it is ready. It leaves an existing table as it is, and needs only GetItem then.
func (s *Store) Create(ctx context.Context) error {
	read := func(ctx context.Context) error {
		_, err := admin(ctx, s.client.GetItem, &sdk.GetItemInput{
			TableName: &s.table, Key: keyOf(check.ScratchKey), ConsistentRead: aws.Bool(true),
		})
		return err
	}
	if err := read(ctx); hasCode(err, "ValidationException") { // DynamoDB does not say which key the table has
		if t, _ := s.describe(ctx); t != nil {
			return cmp.Or(validateKey(t), err)
		}
		return err
	} else if !notReady(err) {
		return err
	}

	ctx, cancel := context.WithTimeoutCause(ctx, tableTimeout, fmt.Errorf("not ready after %v", tableTimeout))
	defer cancel()
	for _, step := range []func(context.Context) error{s.create, s.checkActive, s.enableRecovery, read} {
		if err := s.poll(ctx, step); err != nil {
			return err
		}
	}
	return nil
}

func (s *Store) create(ctx context.Context) error {
	_, err := admin(ctx, s.client.CreateTable, &sdk.CreateTableInput{
		TableName:                 &s.table,
		BillingMode:               types.BillingModePayPerRequest,
		DeletionProtectionEnabled: aws.Bool(true),
		AttributeDefinitions: []types.AttributeDefinition{
			{AttributeName: aws.String(keyAttribute), AttributeType: types.ScalarAttributeTypeS},
		},
		KeySchema: []types.KeySchemaElement{{AttributeName: aws.String(keyAttribute), KeyType: types.KeyTypeHash}},
	})
	if _, raced := errors.AsType[*types.ResourceInUseException](err); raced {
		return nil
	}
	return err
}

func (s *Store) checkActive(ctx context.Context) error {
	t, err := s.describe(ctx)
	if err == nil && t.TableStatus != types.TableStatusActive {
		return errNotActive
	}
	return err
}

func (s *Store) enableRecovery(ctx context.Context) error {
	_, err := admin(ctx, s.client.UpdateContinuousBackups, &sdk.UpdateContinuousBackupsInput{
		TableName: &s.table,
		PointInTimeRecoverySpecification: &types.PointInTimeRecoverySpecification{
			PointInTimeRecoveryEnabled: aws.Bool(true),
		},
	})
	if hasCode(err, codeUnknownOperation) { // as on DynamoDB Local
		return nil
	}
	return err
}

var errNotActive = errors.New("the table is not active")

// notReady reports whether err is expected of a new table, whose metadata is eventually consistent.
func notReady(err error) bool {
	return errors.Is(err, errNotActive) || hasCode(err, "ResourceNotFoundException") ||
		hasCode(err, "TableNotFoundException") || hasCode(err, "ContinuousBackupsUnavailableException")
}

// poll repeats a step until the table is ready for it, or ctx ends.
func (s *Store) poll(ctx context.Context, step func(context.Context) error) error {
	for {
		if err := step(ctx); !notReady(err) {
			return err
		}
		if err := clock.Wait(ctx, s.calls.Clock, s.calls.Clock.Now().Add(pollInterval)); err != nil {
			return err
		}
	}
}

func (s *Store) describe(ctx context.Context) (*types.TableDescription, error) {
	out, err := admin(ctx, s.client.DescribeTable, &sdk.DescribeTableInput{TableName: &s.table})
	switch {
	case err != nil:
		return nil, err
	case out.Table == nil:
		return nil, errs.Errorf(nil, "DescribeTable returned no table; check that the endpoint is DynamoDB")
	}
	return out.Table, nil
}

func (s *Store) recoveryEnabled(ctx context.Context) (bool, error) {
	out, err := admin(ctx, s.client.DescribeContinuousBackups, &sdk.DescribeContinuousBackupsInput{TableName: &s.table})
	if err != nil || out.ContinuousBackupsDescription == nil ||
		out.ContinuousBackupsDescription.PointInTimeRecoveryDescription == nil {
		return false, err
	}
	status := out.ContinuousBackupsDescription.PointInTimeRecoveryDescription.PointInTimeRecoveryStatus
	return status == types.PointInTimeRecoveryStatusEnabled, nil
}

func validateKey(t *types.TableDescription) error {
	kinds := map[string]types.ScalarAttributeType{}
	for _, a := range t.AttributeDefinitions {
		kinds[aws.ToString(a.AttributeName)] = a.AttributeType
	}

	var found []string
	for _, k := range t.KeySchema {
		name := aws.ToString(k.AttributeName)
		found = append(found, fmt.Sprintf("%s %s (%s)", k.KeyType, name, kinds[name]))
	}

	got := strings.Join(found, ", ")
	want := fmt.Sprintf("HASH %s (S)", keyAttribute)
	if got != want {
		return errs.Errorf(nil, "key is %s, want %s; a table's key cannot be changed, so use a different table",
			got, want)
	}
	return nil
}
