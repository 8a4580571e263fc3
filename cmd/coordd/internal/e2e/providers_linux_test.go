package e2e

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/emulator/azuritelocal"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

// provider is a site with its store and its members.
type provider struct {
	site  string // also the store's endpoint in the network
	nodes []string
	url   string
}

// clouds runs a billing job on a deployment whose arbiter has a real store or an emulator at each
// provider.
type clouds struct {
	*cluster
	providers []provider // east has DynamoDB, west has Blob Storage, and the third has PostgreSQL
	table     string     // the name of each store's table or container
	billed    string     // a file with a line for each run of the billing job
}

func startClouds(t *testing.T, stores int) *clouds {
	t.Helper()
	c := &clouds{
		cluster: newCluster(t, deployment(t, table{})), billed: filepath.Join(t.TempDir(), "billed"),
		table: fmt.Sprint("arbiter", time.Now().UnixNano()),
	}
	through := func(site, server string) string {
		u, err := url.Parse(server)
		if err != nil {
			t.Fatal(err)
		}
		u.Host = c.network.nodeProxy(site, u.Host)
		return u.String()
	}
	setenv(t, "AZURE_STORAGE_KEY", azuritelocal.Key)
	c.providers = []provider{
		{
			"east", eastNodes, fmt.Sprintf("dynamodb://%s?site=east&region=local&endpoint=%s",
				c.table, through("east", dynamolocal.Endpoint(t))),
		},
		{
			"west", westNodes, fmt.Sprintf("azblob://%s/%s?site=west&endpoint=%s",
				azuritelocal.Account, c.table, through("west", azuritelocal.Endpoint(t))),
		},
		{"third", nil, through("third", sqllocal.Postgres(t)) + "&site=third&table=" + c.table},
	}[:stores]
	for _, p := range c.providers {
		c.stores = append(c.stores, "--arbiter", p.url)
	}
	c.stores = append(c.stores, "--arbiter-id", initArbiter(t, binary(t), c.stores...))
	c.start(0, 1, 2, 3)
	c.waitRedundant()
	return c
}

func (c *clouds) arbiterCommand(args ...string) {
	c.t.Helper()
	if got := command(c.t, slices.Concat([]string{"arbiter"}, args, c.stores)...); got.code != 0 {
		c.t.Fatalf("arbiter %s: got %+v", args[0], got)
	}
}

// verdict runs coordd status at the named members.
func (c *clouds) verdict(nodes []string) result {
	return command(c.t, c.clientArgs(nodes, "status")...)
}

// waitRedundant waits until all members vote, and status reports no failed store.
func (c *clouds) waitRedundant() {
	c.t.Helper()
	c.waitHealthy("all providers are up")
	eventually(c.t, changeTimeout, "the cluster is healthy", func() bool { return c.verdict(c.nodes).code == 0 })
}

// cutOff silently drops all traffic between a provider and the rest of the world, including the test's clients.
func (c *clouds) cutOff(p provider) {
	inside := append([]string{p.site}, p.nodes...)
	all := slices.Concat(c.nodes, []string{anyClient, "east", "west", "third"})
	c.network.partition(inside, slices.DeleteFunc(all, func(name string) bool {
		return slices.Contains(inside, name)
	})...)
}

// bill runs the billing job for a date, checks that it has then run exactly once, and returns its token.
func (c *clouds) bill(nodes []string, date string) (token uint64) {
	c.t.Helper()
	args := c.jobArgs(nodes, `echo "$COORDD_RUN_KEY $COORDD_FENCING_TOKEN" >>`+c.billed, "--once", date, "--wait", "1m")
	args[1] = "billing"
	got := command(c.t, args...)
	runs, _ := os.ReadFile(c.billed)
	if got.code != 0 || strings.Count(string(runs), date) != 1 {
		c.t.Fatalf("got %+v and these runs:\n%swant one for %s", got, runs, date)
	}
	_, rest, _ := strings.Cut(string(runs), date)
	token, _ = strconv.ParseUint(strings.Fields(rest)[0], 10, 64)
	return token
}

// providerLoss describes the loss of a provider, with its members and its store.
type providerLoss struct {
	provider int
	killed   bool // its members are killed as well as cut off
	wiped    bool // its store comes back empty; only for PostgreSQL
}

func (l providerLoss) test(t *testing.T) {
	c := startClouds(t, 3)
	lost := c.providers[l.provider]
	others := slices.DeleteFunc(slices.Clone(c.nodes), func(name string) bool {
		return slices.Contains(lost.nodes, name)
	})
	nodes := slices.Concat(lost.nodes, others)
	if got := c.verdict(nodes); !strings.Contains(got.stdout, "loss of east") ||
		strings.Contains(got.stdout, "does not survive") {
		t.Errorf("got status:\n%swant every loss to be survived", got.stdout)
	}
	c.bill(nodes, "monday")
	jobs := c.startJobs(nodes)

	fault := time.Now()
	if c.cutOff(lost); l.killed {
		c.kill(c.indexes(lost.nodes)...)
	}
	c.wantGrant(nodes, fault)
	c.bill(nodes, "monday")
	c.bill(nodes, "tuesday")
	c.wantRunning(jobs, fault.Add(leases.DefaultTTL))
	if got := c.verdict(others); got.code != cli.ExitDegraded || !strings.Contains(got.stdout, c.table) {
		t.Errorf("got %+v, want a degraded cluster that names the store", got)
	}

	if l.wiped {
		db, err := pgx.Connect(t.Context(), sqllocal.Postgres(t))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close(t.Context())
		if _, err := db.Exec(t.Context(), "DROP TABLE "+c.table); err != nil {
			t.Fatal(err)
		}
	}
	if c.network.heal(); l.killed {
		c.start(c.indexes(lost.nodes)...)
	}
	if l.wiped {
		c.arbiterCommand("add", lost.url)
	}
	c.failBack(slices.Index(c.nodes, others[0]))
	c.waitRedundant()
	c.bill(nodes, "tuesday")
	c.wantRunning(jobs, time.Now().Add(tier.Size(0, leases.DefaultTTL)))
}

// TestTwoSites cuts off the provider that has DynamoDB.
func TestJobsSurviveTheLossOfAnyProvider(t *testing.T) {
	tier.Require(t, tier.Soak)
	t.Run("DynamoDB killed", providerLoss{provider: 0, killed: true}.test)
	t.Run("Blob Storage killed", providerLoss{provider: 1, killed: true}.test)
	t.Run("Blob Storage cut off", providerLoss{provider: 1}.test)
	t.Run("PostgreSQL wiped", providerLoss{provider: 2, wiped: true}.test)
}

func TestRollingRestartWhileAStoreIsDown(t *testing.T) {
	tier.Require(t, tier.Soak)
	c := startClouds(t, 3)
	jobs := c.startJobs(c.nodes)
	c.cutOff(provider{site: "east"})
	for i := range c.members {
		stop := time.Now()
		c.stop(i, changeTimeout)
		if c.wantGrant(c.nodes, stop); time.Since(stop) > 3*time.Second {
			t.Errorf("grants paused for %v after %s stopped, want at most an election", time.Since(stop), c.nodes[i])
		}
		c.start(i)
		c.waitHealthy(c.nodes[i] + " has restarted")
	}
	c.wantRunning(jobs, time.Now().Add(leases.DefaultTTL))
}

func testOperatorContinuesWithOneOfTwoStores(t *testing.T) {
	c := startClouds(t, 2)
	east := c.providers[0]
	before := c.bill(eastNodes, "monday")
	c.cutOff(east)
	if got := command(t,
		slices.Concat([]string{"arbiter", "remove", east.url}, c.stores)...); got.code != cli.ExitUsage ||
		!strings.Contains(got.stderr, "BOTH SITES WILL RUN EVERY JOB") {
		t.Fatalf("got %+v, want a warning and a request for confirmation", got)
	}
	c.arbiterCommand("remove", east.url, "--yes")
	c.bill(westNodes, "monday")
	if after := c.bill(westNodes, "tuesday"); after <= before {
		t.Errorf("got token %d after %d", after, before)
	}
	jobs := c.startJobs(westNodes)

	c.network.heal()
	contender := c.jobArgs(eastNodes, "true")
	contender[1] = jobs[0].args[1]
	if got := command(t, contender...); got.code != cli.ExitHeld {
		t.Errorf("got %+v from the site that returned, want the lease to be held", got)
	}
	c.arbiterCommand("add", east.url, "--yes")
	c.failBack(slices.Index(c.nodes, westNodes[0]))
	c.waitRedundant()
	c.bill(eastNodes, "tuesday")
	c.wantRunning(jobs, time.Now().Add(tier.Size(0, leases.DefaultTTL)))
}
