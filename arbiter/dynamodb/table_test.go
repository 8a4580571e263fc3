package dynamodb

import (
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/leases/clock"
)

func findingFor(t *testing.T, all []check.Finding, name string) check.Finding {
	t.Helper()
	i := slices.IndexFunc(all, func(f check.Finding) bool { return f.Check == name })
	if i < 0 {
		t.Fatalf("no finding for %q in %v", name, all)
	}
	return all[i]
}

func TestCreateIsIdempotent(t *testing.T) {
	s := openLocal(t, nil, "registers-"+rand.Text())
	for run := range 3 {
		if err := s.Create(t.Context()); err != nil {
			t.Fatal(err)
		}
		if err := s.CompareAndSwap(t.Context(), "k", arbiter.Version(run), write("x")); err != nil {
			t.Errorf("run %d: %v", run, err)
		}
	}
	d, err := s.describe(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if d.BillingModeSummary == nil || d.BillingModeSummary.BillingMode != types.BillingModePayPerRequest ||
		!aws.ToBool(d.DeletionProtectionEnabled) {
		t.Errorf("got billing %+v, deletion protection %v",
			d.BillingModeSummary, aws.ToBool(d.DeletionProtectionEnabled))
	}
}

func TestCreateOnlyReadsAnExistingTable(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) {
		if l.op != "GetItem" {
			return l.exception(400, "AccessDeniedException")
		}
		return l.respond(200, `{}`)
	}, func(t *testing.T, s *Store, _ *network, _ clock.Clock) {
		if err := s.Create(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

func TestCreateRejectsWrongKey(t *testing.T) {
	for _, tt := range []struct {
		name string
		kind types.ScalarAttributeType
		want string
	}{
		{"Id", types.ScalarAttributeTypeS, "HASH Id (S), want HASH LockKey (S)"},
		{keyAttribute, types.ScalarAttributeTypeN, "HASH LockKey (N), want HASH LockKey (S)"},
	} {
		s := openLocal(t, nil, "registers-"+rand.Text())
		createPlainTable(t, s, tt.name, tt.kind)
		if err := s.Create(t.Context()); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("got %v, want it to contain %q", err, tt.want)
		}
		if f := findingFor(t, check.Run(t.Context(), s, check.Limits{}).Findings,
			findingKey); f.Severity != check.Failed || !strings.Contains(f.Detail, tt.want) {
			t.Errorf("got %v, want it to contain %q", f, tt.want)
		}
	}
}

// createPlainTable creates a provisioned table without deletion protection.
func createPlainTable(t *testing.T, s *Store, key string, kind types.ScalarAttributeType) {
	t.Helper()
	if _, err := s.client.CreateTable(t.Context(), &sdk.CreateTableInput{
		TableName: &s.table,
		ProvisionedThroughput: &types.ProvisionedThroughput{
			ReadCapacityUnits: aws.Int64(5), WriteCapacityUnits: aws.Int64(6),
		},
		AttributeDefinitions: []types.AttributeDefinition{{AttributeName: &key, AttributeType: kind}},
		KeySchema:            []types.KeySchemaElement{{AttributeName: &key, KeyType: types.KeyTypeHash}},
	}); err != nil {
		t.Fatal(err)
	}
}

// backups emulates the backup operations that DynamoDB Local lacks. As in DynamoDB, the first
// update of a new table fails. more may handle other requests.
func backups(n *network, more func(call) (*http.Response, error)) func(call) (*http.Response, error) {
	on := false
	return func(l call) (*http.Response, error) {
		switch {
		case l.op == "UpdateContinuousBackups" && l.n == 1:
			return l.exception(400, "ContinuousBackupsUnavailableException")
		case l.op == "UpdateContinuousBackups":
			on = true
			return l.respond(200, `{}`)
		case l.op == "DescribeContinuousBackups" && on:
			return l.respond(
				200,
				`{"ContinuousBackupsDescription":{"PointInTimeRecoveryDescription":{"PointInTimeRecoveryStatus":"ENABLED"}}}`,
			)
		case l.op == "DescribeContinuousBackups":
			return l.respond(
				200,
				`{"ContinuousBackupsDescription":{"PointInTimeRecoveryDescription":{"PointInTimeRecoveryStatus":"DISABLED"}}}`,
			)
		case more != nil:
			if resp, err := more(l); resp != nil || err != nil {
				return resp, err
			}
		}
		return n.next.RoundTrip(l.Request)
	}
}

func TestCreateEnablesRecovery(t *testing.T) {
	n := &network{}
	s := openLocal(t, n, "registers-"+rand.Text())
	n.handle(backups(n, nil))
	for range 2 {
		if err := s.Create(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if got := n.count("UpdateContinuousBackups"); got != 2 {
		t.Errorf("got %d tries to enable recovery, want 2", got)
	}
	r := check.Run(t.Context(), s, check.Limits{})
	if r.Severity() != check.OK {
		t.Errorf("got %v, want no warnings", r.Findings)
	}
	if r.Reads != 10 || r.Min <= 0 || r.Min > r.Median || r.Median > r.Max {
		t.Errorf("got round trips %v, %v, %v of %d reads", r.Min, r.Median, r.Max, r.Reads)
	}
}

func TestCheckRatesTableSettings(t *testing.T) {
	t.Run("no table", func(t *testing.T) {
		s := openLocal(t, nil, "registers-"+rand.Text())
		r := check.Run(t.Context(), s, check.Limits{})
		if f := findingFor(t, r.Findings, findingTable); f.Severity != check.Failed || r.Severity() != check.Failed {
			t.Errorf("got %v", f)
		}
		if f := findingFor(t, r.Findings, "read"); f.Severity != check.Failed {
			t.Errorf("got %v", f)
		}
	})
	t.Run("table in an emulator", func(t *testing.T) {
		s := createLocal(t, nil)
		for range 3 {
			r := check.Run(t.Context(), s, check.Limits{})
			if r.Severity() != check.Warning || len(r.Findings) != 9 {
				t.Errorf("got %v", r.Findings)
			}
			for _, f := range r.Findings {
				if want := f.Check != findingRecovery; (f.Severity == check.OK) != want {
					t.Errorf("got %v", f)
				}
			}
		}
		r, err := s.Load(t.Context(), check.ScratchKey)
		if err != nil || r.Version != 3 {
			t.Errorf("the scratch register has version %d, %v, want 3", r.Version, err)
		}
	})
	t.Run("table created by another tool", func(t *testing.T) {
		s := openLocal(t, nil, "registers-"+rand.Text())
		createPlainTable(t, s, keyAttribute, types.ScalarAttributeTypeS)
		if _, err := s.client.UpdateTimeToLive(t.Context(), &sdk.UpdateTimeToLiveInput{
			TableName: &s.table,
			TimeToLiveSpecification: &types.TimeToLiveSpecification{
				AttributeName: aws.String("Expires"), Enabled: aws.Bool(true),
			},
		}); err != nil {
			t.Fatal(err)
		}
		r := check.Run(t.Context(), s, check.Limits{})
		for name, want := range map[string]check.Finding{
			"billing":         {Severity: check.Warning, Detail: "5 reads and 6 writes"},
			findingProtection: {Severity: check.Warning, Detail: "off"},
			"time to live":    {Severity: check.Failed, Detail: "on attribute Expires"},
			"write":           {Severity: check.OK, Detail: "was rejected"},
		} {
			if f := findingFor(t, r.Findings, name); f.Severity != want.Severity ||
				!strings.Contains(f.Detail, want.Detail) {
				t.Errorf("got %v, want %s with %q", f, want.Severity, want.Detail)
			}
		}
	})
	t.Run("recovery is off", func(t *testing.T) {
		n := &network{}
		s := createLocal(t, n)
		n.handle(backups(n, nil))
		if f := findingFor(t, check.Run(t.Context(), s, check.Limits{}).Findings,
			findingRecovery); f.Severity != check.Warning || !strings.Contains(f.Detail, "off") {
			t.Errorf("got %v", f)
		}
	})
}

// Nodes may have fewer permissions than the operator who creates the table.
func TestCheckWithoutPermissions(t *testing.T) {
	n := &network{}
	s := createLocal(t, n)
	denied := func(ops ...string) func(call) (*http.Response, error) {
		return func(l call) (*http.Response, error) {
			if slices.Contains(ops, l.op) {
				return l.exception(400, "AccessDeniedException")
			}
			return n.next.RoundTrip(l.Request)
		}
	}
	n.handle(denied("DescribeTable", "DescribeTimeToLive", "DescribeContinuousBackups"))
	r := check.Run(t.Context(), s, check.Limits{})
	if r.Severity() != check.Warning {
		t.Errorf("got %v, want warnings only", r.Findings)
	}
	if f := findingFor(t, r.Findings, findingTable); !strings.Contains(f.Detail, "dynamodb:DescribeTable") {
		t.Errorf("got %v, want the permission named", f)
	}
	n.handle(denied("PutItem"))
	if f := findingFor(t, check.Run(t.Context(), s, check.Limits{}).Findings, "write"); f.Severity != check.Failed ||
		!strings.Contains(f.Detail, "AccessDenied") {
		t.Errorf("got %v", f)
	}
	n.handle(denied("GetItem"))
	if f := findingFor(t, check.Run(t.Context(), s, check.Limits{}).Findings, "read"); f.Severity != check.Failed {
		t.Errorf("got %v", f)
	}
}

func TestCheckFindsIgnoredConditions(t *testing.T) {
	n := &network{}
	s := createLocal(t, n)
	n.handle(func(l call) (*http.Response, error) {
		if l.op == "PutItem" {
			return l.respond(200, `{}`)
		}
		return n.next.RoundTrip(l.Request)
	})
	if f := findingFor(t, check.Run(t.Context(), s, check.Limits{}).Findings, "write"); f.Severity != check.Failed ||
		!strings.Contains(f.Detail, "ignores write conditions") {
		t.Errorf("got %v", f)
	}
}

func TestCheckDetectsWrongEndpoint(t *testing.T) {
	inBubble(t, func(l call) (*http.Response, error) {
		return l.respond(200, `{}`)
	}, func(t *testing.T, s *Store, _ *network, _ clock.Clock) {
		if f := findingFor(t, check.Run(t.Context(), s, check.Limits{}).Findings,
			findingTable); f.Severity != check.Failed ||
			!strings.Contains(f.Detail, "check that the endpoint is DynamoDB") {
			t.Errorf("got %v", f)
		}
	})
}

func TestConcurrentChecksSucceed(t *testing.T) {
	s := createLocal(t, nil)
	reports := make(chan check.Report, 4)
	for range cap(reports) {
		go func() { reports <- check.Run(context.WithoutCancel(t.Context()), s, check.Limits{}) }()
	}
	for range cap(reports) {
		if f := findingFor(t, (<-reports).Findings, "write"); f.Severity != check.OK {
			t.Errorf("got %v", f)
		}
	}
}

func TestCheckRatesGlobalTables(t *testing.T) {
	replicas := []types.ReplicaDescription{{RegionName: aws.String("eu-west-1")}}
	for _, tt := range []struct {
		table types.TableDescription
		want  check.Severity
	}{
		{types.TableDescription{}, check.OK},
		{types.TableDescription{Replicas: replicas}, check.Failed},
		{
			types.TableDescription{Replicas: replicas, MultiRegionConsistency: types.MultiRegionConsistencyEventual},
			check.Failed,
		},
		{types.TableDescription{GlobalTableVersion: aws.String("2017.11.29")}, check.Failed},
		{
			types.TableDescription{Replicas: replicas, MultiRegionConsistency: types.MultiRegionConsistencyStrong},
			check.Warning,
		},
	} {
		if f := tableRegions(&tt.table); f.Severity != tt.want {
			t.Errorf("%+v: got %v, want %s", tt.table, f, tt.want)
		}
	}
}

func TestCreateStopsOnCancel(t *testing.T) {
	cause := errors.New("canceled by the test")
	ctx, cancel := context.WithCancelCause(t.Context())
	inBubble(t, func(l call) (*http.Response, error) {
		if l.op == "GetItem" {
			return l.exception(400, "ResourceNotFoundException")
		} else if l.n == 30 {
			cancel(cause)
		}
		return l.respond(200, `{"Table":{"TableStatus":"CREATING"}}`)
	}, func(t *testing.T, s *Store, n *network, _ clock.Clock) {
		if err := s.Create(ctx); !errors.Is(err, cause) || n.count("DescribeTable") != 30 {
			t.Errorf("got %v after %d polls, want %v", err, n.count("DescribeTable"), cause)
		}
	})
}

func TestCheckGivesUpOnSilentStore(t *testing.T) {
	silent := func(l call) (*http.Response, error) {
		<-l.Context().Done()
		return nil, l.Context().Err()
	}
	inBubble(t, silent, func(t *testing.T, s *Store, _ *network, c clock.Clock) {
		begin := c.Now()
		r := check.Run(t.Context(), s, check.Limits{})
		if took := c.Now().Sub(begin); took > DefaultTimeout+7*time.Second || r.Severity() != check.Failed ||
			len(r.Findings) != 2 {
			t.Errorf("got %v after %v", r.Findings, took)
		}
	})
}
