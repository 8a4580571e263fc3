package e2e

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/emulator/azuritelocal"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

// guideMachine is a directory that stands for one machine of the cluster guide.
type guideMachine struct {
	t   *testing.T
	dir string
}

func newGuideMachine(t *testing.T) guideMachine { return guideMachine{t, t.TempDir()} }

func (m guideMachine) command(line string) *exec.Cmd {
	cmd := exec.Command("sh", "-c", "exec "+line)
	cmd.Dir, cmd.Env = m.dir, append(environ(m.t), "PATH="+filepath.Dir(binary(m.t))+":"+os.Getenv("PATH"))
	return cmd
}

func (m guideMachine) start(line string) *process { return startProcess(m.t, m.command(line)) }

// waitFor repeats a command until its output has all of the texts.
func (m guideMachine) waitFor(line string, texts ...string) {
	m.t.Helper()
	var out []byte
	defer func() { m.t.Logf("%s:\n%s", line, out) }()
	eventually(m.t, 2*changeTimeout, fmt.Sprintf("it prints %q", texts), func() bool {
		out, _ = m.command(line).CombinedOutput()
		return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(string(out), text) })
	})
}

// run returns the output of a command that must succeed.
func (m guideMachine) run(line string) string {
	m.t.Helper()
	p := m.start(line)
	if code := p.wait(2 * time.Minute); code != 0 {
		m.t.Fatalf("%s: got code %d", line, code)
	}
	return p.out.String()
}

func (m guideMachine) write(name, text string) {
	m.t.Helper()
	if err := os.WriteFile(filepath.Join(m.dir, name), []byte(text), 0o700); err != nil {
		m.t.Fatal(err)
	}
}

// copyOut returns a new machine that has only a copy of one directory.
func (m guideMachine) copyOut(dir string) guideMachine {
	to := newGuideMachine(m.t)
	m.run("cp -r " + dir + " " + to.dir)
	return to
}

// editExample puts local addresses and emulators into the example. The network can cut off the store "aws".
func editExample(t *testing.T, example string, n *network) string {
	dynamo, err := url.Parse(dynamolocal.Endpoint(t))
	if err != nil {
		t.Fatal(err)
	}
	setenv(t, "AZURE_STORAGE_KEY", azuritelocal.Key)
	table, port := fmt.Sprint("guide", time.Now().UnixNano()), freePorts(t, 4)
	return strings.NewReplacer(
		"10.1.0.1:7420", ports.Loopback(port), "10.1.0.2:7420", ports.Loopback(port+portStep),
		"10.2.0.1:7420", ports.Loopback(port+2*portStep), "10.2.0.2:7420", ports.Loopback(port+3*portStep),
		"dynamodb://coordd?", "dynamodb://"+table+"?endpoint=http://"+n.nodeProxy("aws", dynamo.Host)+"&",
		"myaccount/coordd?", azuritelocal.Account+"/"+table+"?endpoint="+azuritelocal.Endpoint(t)+"&",
		"postgres://coordd@db.example.com/coordd?", sqllocal.Postgres(t)+"&table="+table+"&",
		"/var/lib/coordd", "data",
	).Replace(example)
}

// TestClusterGuide runs the sh blocks of the guide, up to the renewal. It runs alone, because a busy machine
// starves the emulators.
func TestClusterGuide(t *testing.T) {
	tier.Require(t, tier.Integration)
	guide := readText(t, "../../../../docs/guides/cluster.md")
	guide, _, _ = strings.Cut(guide, "### Change the CA")
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)\n```").FindAllStringSubmatch(guide, -1)
	if len(blocks) != 6 {
		t.Fatalf("the guide has %d commands, but this test runs 6", len(blocks))
	}
	describe, initialize, serve := blocks[0][1], blocks[1][1], blocks[2][1]
	status, runJob, renew := blocks[3][1], blocks[4][1], blocks[5][1]
	const survives = "survives: any one member, any one store, loss of aws, loss of azure, loss of gcp"

	network, workstation := newNetwork(t), newGuideMachine(t)
	workstation.run(describe)
	example := workstation.run("cat cluster.yaml")
	if !strings.Contains(guide, "```yaml\n"+example+"```") {
		t.Errorf("the guide does not show the example:\n%s", example)
	}
	workstation.write("cluster.yaml", editExample(t, example, network))
	workstation.write("postgres.password", "secret\n")
	if got := workstation.run(initialize); !strings.Contains(got, survives) {
		t.Errorf("got %s, want %q", got, survives)
	}

	var members []*process
	var last guideMachine
	for i, name := range []string{"aws-1", "aws-2", "azure-1", "azure-2"} {
		last = workstation.copyOut("cluster/members/" + name)
		members = append(members, last.start(strings.ReplaceAll(serve, "aws-1", name)))
		if i == 0 { // so that the lost site has the leader
			workstation.waitFor(status, " leader  ")
		}
	}
	workstation.waitFor(status, "HEALTHY", survives, "\naws-2 ", "\nazure-1 ", "\nazure-2 ")
	last.run("coordd status --config azure-2/coordd.yaml")
	last.run("coordd arbiter show --config azure-2/coordd.yaml")
	if p := workstation.start(initialize + " --output-dir other"); p.wait(changeTimeout) != cli.ExitUsage ||
		!strings.Contains(p.out.String(), "would not trust a new CA") {
		t.Error("init made a second CA for a running cluster")
	}

	worker := workstation.copyOut("cluster/clients/billing")
	worker.write("bill", `#!/bin/sh
echo started | tee -a runs
until [ -e finish ]; do sleep 0.2; done
cd / && coordd fence check "$COORDD_LEASE" "$COORDD_FENCING_TOKEN"
`)
	job := worker.start(runJob)
	job.waitOutput("started\n", changeTimeout)

	network.partition([]string{"aws"}, anyClient) // to this network, every process is a client
	members[0].signal(syscall.SIGKILL)
	members[1].signal(syscall.SIGKILL)
	outlived := time.Now().Add(leases.DefaultTTL + time.Second)

	// A Go program gets a new lease, with a certificate that was renewed during the outage.
	if got := workstation.run(renew); !strings.Contains(got, "no response") {
		t.Errorf("got %s, want a warning about the lost store", got)
	}
	c, err := client.DialConfig(filepath.Join(workstation.dir, "cluster/clients/billing/coordd.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), changeTimeout)
	defer cancel()
	defer c.Close(ctx)
	if err := c.Run(ctx, "billing/go", func(context.Context) error { return nil }); err != nil {
		t.Error(err)
	}
	if code := worker.start("coordd run payroll --config billing/coordd.yaml true").wait(changeTimeout); code != 77 {
		t.Errorf("got code %d for another client's name, want 77", code)
	}

	elapse.For(time.Until(outlived), "the job must outlast its TTL during the outage")
	worker.write("finish", "")
	if code := job.wait(changeTimeout); code != 0 {
		t.Fatalf("the job ended with code %d", code)
	}
	if worker.run(runJob); worker.run("cat runs") != "started\n" {
		t.Error("the job ran twice")
	}
}
