package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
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

// CreateTable creates the table with on-demand billing, point-in-time recovery and deletion
// protection, waits until it is ready, and calls arbiter.Initialize. If the table exists, CreateTable
// only verifies its key and enables recovery and protection. It returns the completed steps even on
// error. If emulator is true, it skips unsupported operations, such as point-in-time recovery on
// DynamoDB Local.
func (s *Store) CreateTable(ctx context.Context, emulator bool) ([]check.Finding, error) {
	return s.setUp(ctx, emulator, func(ctx context.Context) (check.Finding, error) {
		f, created, err := s.create(ctx)
		if err == nil && created {
			_, err = arbiter.Initialize(ctx, s)
		} else if err == nil && errors.Is(arbiter.CheckBootstrap(ctx, s, ""), arbiter.ErrNotInitialized) {
			f = check.Warn(findingTable, "%s; a new cluster needs coordd arbiter init --table %s", f.Detail, s.table)
		}
		return f, err
	})
}

// tableStep is one step in setting up the table.
type tableStep func(context.Context) (check.Finding, error)

func (s *Store) setUp(ctx context.Context, emulator bool, create tableStep) (done []check.Finding, _ error) {
	ctx, cancel := context.WithTimeoutCause(ctx, tableTimeout, fmt.Errorf("not ready after %v", tableTimeout))
	defer cancel()
	for _, step := range []tableStep{create, s.checkKey, s.enableProtection, s.enableRecovery} {
		var f check.Finding
		err := s.poll(ctx, func() (_ bool, err error) {
			f, err = step(ctx)
			return err == nil, err
		})
		switch {
		case emulator && hasCode(err, codeUnknownOperation):
			f = check.Warn(f.Check, "skipped: not supported by this emulator")
		case hasCode(err, codeUnknownOperation):
			return done, fmt.Errorf(
				"table %s: %s is not supported by this endpoint (for an emulator, pass --emulator): %w",
				s.table, f.Check, err,
			)
		case err != nil:
			return done, fmt.Errorf("table %s: %s: %w", s.table, f.Check, err)
		}
		done = append(done, f)
	}
	return done, nil
}

// Create is CreateTable for a table that is missing, without arbiter.Initialize. It leaves an existing
// table as it is, and needs only GetItem then.
func (s *Store) Create(ctx context.Context) error {
	_, err := admin(ctx, s.client.GetItem, &sdk.GetItemInput{
		TableName: &s.table, Key: keyOf(check.ScratchKey), ConsistentRead: aws.Bool(true),
	})
	if _, absent := errors.AsType[*types.ResourceNotFoundException](err); absent {
		_, err = s.setUp(ctx, true, func(ctx context.Context) (check.Finding, error) {
			f, _, err := s.create(ctx)
			return f, err
		})
	}
	return err
}

// Exists reports whether the table exists. It needs DescribeTable.
func (s *Store) Exists(ctx context.Context) (bool, error) {
	_, err := s.describe(ctx)
	if _, absent := errors.AsType[*types.ResourceNotFoundException](err); absent {
		return false, nil
	} else if err != nil {
		return false, fmt.Errorf("table %s: %w", s.table, err)
	}
	return true, nil
}

// create creates the table if it is missing and waits until it is active.
func (s *Store) create(ctx context.Context) (f check.Finding, created bool, _ error) {
	f = check.Pass(findingTable, "already exists")
	_, err := s.describe(ctx)
	if _, absent := errors.AsType[*types.ResourceNotFoundException](err); absent {
		f = check.Pass(findingTable, "created")
		_, err = admin(ctx, s.client.CreateTable, &sdk.CreateTableInput{
			TableName:                 &s.table,
			BillingMode:               types.BillingModePayPerRequest,
			DeletionProtectionEnabled: aws.Bool(true),
			AttributeDefinitions: []types.AttributeDefinition{
				{AttributeName: aws.String(keyAttribute), AttributeType: types.ScalarAttributeTypeS},
			},
			KeySchema: []types.KeySchemaElement{
				{AttributeName: aws.String(keyAttribute), KeyType: types.KeyTypeHash},
			},
		})
		created = err == nil
		if _, raced := errors.AsType[*types.ResourceInUseException](err); raced {
			f, err = check.Pass(findingTable, "created concurrently by another client"), nil
		}
	}
	if err != nil {
		return f, created, err
	}
	return f, created, s.poll(ctx, func() (bool, error) {
		t, err := s.describe(ctx)
		return err == nil && t.TableStatus == types.TableStatusActive, err
	})
}

func (s *Store) checkKey(ctx context.Context) (check.Finding, error) {
	f := check.Pass(findingKey, "%s (string)", keyAttribute)
	t, err := s.describe(ctx)
	if err != nil {
		return f, err
	}
	return f, validateKey(t)
}

func (s *Store) enableProtection(ctx context.Context) (check.Finding, error) {
	f := check.Pass(findingProtection, "on")
	t, err := s.describe(ctx)
	if err != nil || aws.ToBool(t.DeletionProtectionEnabled) {
		return f, err
	}
	f.Detail = "enabled"
	_, err = admin(ctx, s.client.UpdateTable,
		&sdk.UpdateTableInput{TableName: &s.table, DeletionProtectionEnabled: aws.Bool(true)})
	return f, err
}

// enableRecovery enables point-in-time recovery. It retries because a new table is not ready at
// first.
func (s *Store) enableRecovery(ctx context.Context) (check.Finding, error) {
	f := check.Pass(findingRecovery, "on")
	on, err := s.recoveryEnabled(ctx)
	if err != nil || on {
		return f, err
	}
	f.Detail = "enabled"
	return f, s.poll(ctx, func() (bool, error) {
		_, err := admin(ctx, s.client.UpdateContinuousBackups, &sdk.UpdateContinuousBackupsInput{
			TableName: &s.table,
			PointInTimeRecoverySpecification: &types.PointInTimeRecoverySpecification{
				PointInTimeRecoveryEnabled: aws.Bool(true),
			},
		})
		if _, early := errors.AsType[*types.ContinuousBackupsUnavailableException](err); early {
			return false, nil
		}
		return err == nil, err
	})
}

// poll calls try periodically until it reports done, fails, or ctx ends. A missing table is no failure,
// because the metadata of a new one is eventually consistent.
func (s *Store) poll(ctx context.Context, try func() (done bool, err error)) error {
	for {
		done, err := try()
		missing := hasCode(err, "ResourceNotFoundException") || hasCode(err, "TableNotFoundException")
		if done || err != nil && !missing {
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
	got, want := strings.Join(found, ", "), fmt.Sprintf("HASH %s (S)", keyAttribute)
	if got != want {
		return errs.Errorf(nil, "key is %s, want %s; a table's key cannot be changed, so use a different table",
			got, want)
	}
	return nil
}
