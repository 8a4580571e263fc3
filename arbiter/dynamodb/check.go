package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
)

// ScratchKey is the register that Check writes. It stays in the table.
const ScratchKey = "coordd-check"

const (
	checkReads  = 10
	checkWrites = 10 // maximum tries; other nodes may run a check at the same time
)

// Check verifies that the table can serve as an arbiter, and reads and writes ScratchKey as a node
// would. A missing permission to inspect a table setting is only a warning, because nodes need just
// GetItem and PutItem. by names the writer.
func (s *Store) Check(ctx context.Context, by string) Report {
	r := Report{Table: s.table}
	r.Findings = append(r.Findings, s.checkTable(ctx)...)
	r.Findings = append(r.Findings, s.checkTTL(ctx), s.checkRecovery(ctx))
	reads := s.checkReads(ctx, &r)
	r.Findings = append(r.Findings, reads)
	if reads.Severity != Failed {
		r.Findings = append(r.Findings, s.checkWrites(ctx, by))
	}
	return r
}

func (s *Store) checkTable(ctx context.Context) []Finding {
	t, err := s.describe(ctx)
	if _, absent := errors.AsType[*types.ResourceNotFoundException](err); absent {
		return []Finding{bad(findingTable, "not found in this account and region; create it, or check the name, region and credentials")}
	}
	if err != nil {
		return []Finding{unchecked(findingTable, "dynamodb:DescribeTable", err)}
	}
	return []Finding{tableStatus(t), tableKey(t), tableRegions(t), tableBilling(t), tableProtection(t)}
}

func tableStatus(t *types.TableDescription) Finding {
	if t.TableStatus != types.TableStatusActive && t.TableStatus != types.TableStatusUpdating {
		return bad(findingTable, "status is %s, want ACTIVE", t.TableStatus)
	}
	return good(findingTable, "%s", aws.ToString(t.TableArn))
}

func tableKey(t *types.TableDescription) Finding {
	if err := validateKey(t); err != nil {
		return bad(findingKey, "%v", err)
	}
	return good(findingKey, "%s (string)", keyAttribute)
}

// tableRegions rejects last-writer-wins replication, under which two nodes could win the same CAS.
func tableRegions(t *types.TableDescription) Finding {
	const name = "regions"
	switch {
	case len(t.Replicas) == 0 && t.GlobalTableVersion == nil:
		return good(name, "one")
	case t.MultiRegionConsistency == types.MultiRegionConsistencyStrong:
		return warning(name, "global table with strong consistency: each write waits for another region; check the round-trip times")
	default:
		return bad(name, "global table with last-writer-wins replication: conditional writes are safe in one region only; use a table without replicas")
	}
}

func tableBilling(t *types.TableDescription) Finding {
	const name = "billing"
	if t.BillingModeSummary != nil && t.BillingModeSummary.BillingMode == types.BillingModePayPerRequest {
		return good(name, "on demand")
	}
	if p := t.ProvisionedThroughput; p != nil {
		return warning(name, "provisioned at %d reads and %d writes per second, which may throttle a takeover; switch to on-demand billing",
			aws.ToInt64(p.ReadCapacityUnits), aws.ToInt64(p.WriteCapacityUnits))
	}
	return warning(name, "not on demand")
}

func tableProtection(t *types.TableDescription) Finding {
	if !aws.ToBool(t.DeletionProtectionEnabled) {
		return warning(findingProtection, "off: deleting the table would lose the cluster's state; run coordd arbiter create-table to enable it")
	}
	return good(findingProtection, "on")
}

// checkTTL rejects a table that expires items.
func (s *Store) checkTTL(ctx context.Context) Finding {
	const name = "time to live"
	out, err := admin(ctx, s.client.DescribeTimeToLive, &sdk.DescribeTimeToLiveInput{TableName: &s.table})
	if err != nil {
		return unchecked(name, "dynamodb:DescribeTimeToLive", err)
	}
	if d := out.TimeToLiveDescription; d != nil && d.TimeToLiveStatus != types.TimeToLiveStatusDisabled && d.TimeToLiveStatus != "" {
		return bad(name, "%s on attribute %s; disable it, because registers must never be deleted", d.TimeToLiveStatus, aws.ToString(d.AttributeName))
	}
	return good(name, "off")
}

func (s *Store) checkRecovery(ctx context.Context) Finding {
	on, err := s.recoveryEnabled(ctx)
	switch {
	case hasCode(err, codeUnknownOperation):
		return warning(findingRecovery, "not supported: this endpoint is an emulator, do not use it in production")
	case err != nil:
		return unchecked(findingRecovery, "dynamodb:DescribeContinuousBackups", err)
	case !on:
		return warning(findingRecovery, "off; run coordd arbiter create-table to enable it")
	}
	return good(findingRecovery, "on")
}

// unchecked returns the finding for a setting that could not be read.
func unchecked(name, permission string, err error) Finding {
	if hasCode(err, codeAccessDenied) {
		return warning(name, "not checked: the credentials lack %s, which nodes do not need", permission)
	}
	return bad(name, "%v", err)
}

// checkReads reads the scratch register and measures the round trips.
func (s *Store) checkReads(ctx context.Context, r *Report) Finding {
	const name = "GetItem"
	var times []time.Duration
	for range checkReads {
		begin := s.clock.Now()
		if _, err := s.Load(ctx, ScratchKey); err != nil {
			return bad(name, "%v", err)
		}
		times = append(times, s.clock.Now().Sub(begin))
	}
	slices.Sort(times)
	r.Reads, r.Min, r.Median, r.Max = len(times), times[0], times[len(times)/2], times[len(times)-1]
	summary := fmt.Sprintf("%d reads took %v to %v, median %v", r.Reads, r.Min, r.Max, r.Median)
	if limit := s.timeout / 4; r.Median > limit {
		return warning(name, "%s; the median should be at most %v because calls time out after %v, including retries", summary, limit, s.timeout)
	}
	return good(name, "%s", summary)
}

// checkWrites writes the scratch register twice from one version. The second write must conflict.
func (s *Store) checkWrites(ctx context.Context, by string) Finding {
	const name = "PutItem"
	for range checkWrites {
		r, err := s.Load(ctx, ScratchKey)
		if err != nil {
			return bad(name, "%v", err)
		}
		write := func() error {
			return s.CompareAndSwap(ctx, ScratchKey, r.Version, arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("{}"), By: by})
		}
		err = write()
		if errors.Is(err, arbiter.ErrConflict) && !errors.Is(err, arbiter.ErrRolledBack) {
			continue // another node is running a check
		}
		if err != nil {
			return bad(name, "%v", err)
		}
		switch err := write(); {
		case err == nil:
			return bad(name, "a second write from version %d succeeded: the store ignores write conditions", r.Version)
		case !errors.Is(err, arbiter.ErrConflict) || errors.Is(err, arbiter.ErrRolledBack):
			return bad(name, "a second write from version %d: got %v, want a conflict", r.Version, err)
		}
		return good(name, "a write succeeded and a conflicting write was rejected")
	}
	return bad(name, "writing %s conflicted with other writers %d times; run the check again", ScratchKey, checkWrites)
}
