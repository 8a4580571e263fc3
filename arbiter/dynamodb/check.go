package dynamodb

import (
	"context"
	"errors"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"

	"github.com/coordd/coordd/arbiter/check"
)

// Settings implements check.Store. Nodes need just GetItem and PutItem, so a missing permission to
// inspect a setting is only a warning.
func (s *Store) Settings(ctx context.Context) []check.Finding {
	t, err := s.describe(ctx)
	if _, absent := errors.AsType[*types.ResourceNotFoundException](err); absent {
		return []check.Finding{check.Fail(findingTable, "not found in this account and region")}
	}
	if err != nil {
		return []check.Finding{
			unchecked(findingTable, "dynamodb:DescribeTable", err), s.checkTTL(ctx), s.checkRecovery(ctx),
		}
	}
	return []check.Finding{
		tableStatus(t), tableKey(t), tableRegions(t), tableBilling(t), tableProtection(t), s.checkTTL(ctx),
		s.checkRecovery(ctx),
	}
}

func tableStatus(t *types.TableDescription) check.Finding {
	if t.TableStatus != types.TableStatusActive && t.TableStatus != types.TableStatusUpdating {
		return check.Fail(findingTable, "status is %s, want ACTIVE", t.TableStatus)
	}
	return check.Pass(findingTable, "%s", aws.ToString(t.TableArn))
}

func tableKey(t *types.TableDescription) check.Finding {
	if err := validateKey(t); err != nil {
		return check.Fail(findingKey, "%v", err)
	}
	return check.Pass(findingKey, "%s (string)", keyAttribute)
}

// tableRegions rejects last-writer-wins replication, under which two nodes could win the same CAS.
func tableRegions(t *types.TableDescription) check.Finding {
	const name = "regions"
	switch {
	case len(t.Replicas) == 0 && t.GlobalTableVersion == nil:
		return check.Pass(name, "one")
	case t.MultiRegionConsistency == types.MultiRegionConsistencyStrong:
		return check.Warn(name,
			"global table with strong consistency: each write waits for another region; check the round-trip times")
	default:
		return check.Fail(name,
			"global table with last-writer-wins replication: conditional writes are safe in one region only; "+
				"use a table without replicas")
	}
}

func tableBilling(t *types.TableDescription) check.Finding {
	const name = "billing"
	if t.BillingModeSummary != nil && t.BillingModeSummary.BillingMode == types.BillingModePayPerRequest {
		return check.Pass(name, "on demand")
	}
	if p := t.ProvisionedThroughput; p != nil {
		return check.Warn(name,
			"provisioned at %d reads and %d writes per second, which may throttle a takeover; "+
				"switch to on-demand billing",
			aws.ToInt64(p.ReadCapacityUnits), aws.ToInt64(p.WriteCapacityUnits))
	}
	return check.Warn(name, "not on demand")
}

func tableProtection(t *types.TableDescription) check.Finding {
	if !aws.ToBool(t.DeletionProtectionEnabled) {
		return check.Warn(findingProtection,
			"off: deleting the table would lose the cluster's state; enable it in the table's settings")
	}
	return check.Pass(findingProtection, "on")
}

// checkTTL rejects a table that expires items.
func (s *Store) checkTTL(ctx context.Context) check.Finding {
	const name = "time to live"
	out, err := admin(ctx, s.client.DescribeTimeToLive, &sdk.DescribeTimeToLiveInput{TableName: &s.table})
	if err != nil {
		return unchecked(name, "dynamodb:DescribeTimeToLive", err)
	}
	if d := out.TimeToLiveDescription; d != nil && d.TimeToLiveStatus != types.TimeToLiveStatusDisabled &&
		d.TimeToLiveStatus != "" {
		return check.Fail(name, "%s on attribute %s; disable it, because registers must never be deleted",
			d.TimeToLiveStatus, aws.ToString(d.AttributeName))
	}
	return check.Pass(name, "off")
}

func (s *Store) checkRecovery(ctx context.Context) check.Finding {
	on, err := s.recoveryEnabled(ctx)
	switch {
	case hasCode(err, codeUnknownOperation):
		return check.Warn(findingRecovery, "not supported: this endpoint is an emulator, do not use it in production")
	case err != nil:
		return unchecked(findingRecovery, "dynamodb:DescribeContinuousBackups", err)
	case !on:
		return check.Warn(findingRecovery, "off; enable it in the table's settings")
	}
	return check.Pass(findingRecovery, "on")
}

// unchecked returns the finding for a setting that could not be read.
func unchecked(name, permission string, err error) check.Finding {
	if hasCode(err, codeAccessDenied) {
		return check.Warn(name, "not checked: the credentials lack %s, which nodes do not need", permission)
	}
	return check.Fail(name, "%v", err)
}

// Error codes that have no type in the SDK.
const (
	codeUnknownOperation = "UnknownOperationException" // DynamoDB Local lacks the operation
	codeAccessDenied     = "AccessDeniedException"
)

func hasCode(err error, code string) bool {
	apiErr, ok := errors.AsType[smithy.APIError](err)
	return ok && apiErr.ErrorCode() == code
}
