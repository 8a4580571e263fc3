package initcmd

import (
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/servecmd"
	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
)

// fixture is a cluster file in the working directory, with one fake table.
type fixture struct {
	*testing.T
	text  string
	table atomic.Pointer[fakedynamo.Table]
}

func newFixture(t *testing.T) *fixture {
	t.Chdir(t.TempDir())
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	f := &fixture{T: t}
	f.wipe()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f.table.Load().ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	f.text = `members:
- {name: a, site: aws, address: "10.0.0.1:7420"}
- {name: b, site: azure, address: "b.example.com:7420"}
stores:
- dynamodb://coordd?region=local&endpoint=` + server.URL + `
clients:
- {name: job, names: [x]}
shards: 2
`
	return f
}

func (f *fixture) wipe() { f.table.Store(fakedynamo.New("coordd")) }

func (f *fixture) edit(pairs ...string) { f.text = strings.NewReplacer(pairs...).Replace(f.text) }

func (f *fixture) must(err error) {
	if f.Helper(); err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) coordd(args string) (code int, stdout, stderr string) {
	f.must(os.WriteFile("c.yaml", []byte(f.text), 0o600))
	var out, log strings.Builder
	root := cli.Setup(cli.Group(&cobra.Command{Use: "coordd"}, NewInit(), servecmd.NewServe(), admincmd.NewArbiter()))
	code = cli.Execute(f.Context(), root, strings.Fields(args), nil, &out, &log)
	return code, out.String(), log.String()
}

// init runs the command, and checks that serve accepts each member's directory.
func (f *fixture) init(flags string) (v view) {
	f.Helper()
	code, stdout, stderr := f.coordd("init c.yaml -o json " + flags)
	if code != 0 {
		f.Fatal(stderr)
	}
	f.must(json.Unmarshal([]byte(stdout), &v))
	for _, m := range v.Members {
		if code, _, stderr := f.coordd("serve --check --config " + filepath.Join(m.Path, configFile)); code != 0 {
			f.Error(stderr)
		}
	}
	return v
}

func (f *fixture) wantChanged(flags, want string) view {
	f.Helper()
	v, got := f.init(flags), ""
	for _, d := range slices.Concat(v.Members, v.Clients) {
		if len(d.Changed) > 0 {
			got += fmt.Sprint(d.Name, d.Changed)
		}
	}
	if got != want {
		f.Errorf("changed %s, want %s", got, want)
	}
	return v
}

func (f *fixture) wantRefusal(want string) {
	f.Helper()
	if code, _, got := f.coordd("init c.yaml"); code != cli.ExitUsage || !strings.Contains(got, want) ||
		strings.Contains(got, "hunter2") {
		f.Errorf("got code %d and %q, want %q", code, got, want)
	}
}

func (f *fixture) wantWarning(v view, want string) {
	if f.Helper(); !strings.Contains(fmt.Sprint(v.Warnings), want) {
		f.Errorf("got warnings %q, want %q", v.Warnings, want)
	}
}

const (
	newMember = "[ca.pem coordd.yaml member.key member.pem policy.yaml]"
	newClient = "[ca.pem client.key client.pem coordd.yaml]"
)

func TestRunAgain(t *testing.T) {
	f := newFixture(t)
	v := f.wantChanged("--days 9", "a"+newMember+"b"+newMember+"job"+newClient)
	if got := v.Survival.DoesNotSurvive; !slices.Equal(got, []string{"loss of aws"}) {
		t.Errorf("does not survive %q, want the loss of aws", got)
	}
	for _, key := range []string{"c/ca/ca.key", "c/members/a/member.key", "c/clients/job/client.key"} {
		info, err := os.Stat(key)
		if f.must(err); info.Mode() != 0o600 {
			t.Errorf("%s has mode %v", key, info.Mode())
		}
	}
	f.wantWarning(f.wantChanged("", ""), "pass --renew")
	f.wantChanged("--renew", "a[member.pem]b[member.pem]job[client.pem]")
	f.edit("clients:", "clients:\n- {name: ops, names: ['*'], max-ttl: 1m, max-percent: 50}")
	f.wantChanged("", "a[policy.yaml]b[policy.yaml]ops"+newClient)
	f.edit("name: a,", "name: a, hosts: [lb], serve: {memory: true, max-ttl: 10s},", "name: b,", "name: c,")
	f.wantWarning(f.wantChanged("", "a[coordd.yaml member.pem policy.yaml]c"+newMember), "coordd member remove b")
	f.must(os.Link("c/ca/ca.pem", "idp.pem"))
	f.text += "policy: {revoked: ['member:b'], issuers: [{name: idp, url: 'https://idp', ca: idp.pem}]}"
	f.wantChanged("", "a[idp.pem policy.yaml]c[idp.pem policy.yaml]")
	f.edit("shards: 2", "shards: 3")
	f.wantRefusal("settings cannot change")
}

func TestEphemeralClusterHasShorterGracePeriod(t *testing.T) {
	f := newFixture(t)
	wantGracePeriod := func(want time.Duration) {
		t.Helper()

		f.wantChanged("", "a"+newMember+"b"+newMember+"job"+newClient)
		if saved, err := outputDir("c").load(); err != nil || saved.MinGracePeriod != want {
			t.Errorf("got %v and %v, want %v", saved.MinGracePeriod, err, want)
		}

		f.must(os.RemoveAll("c"))
	}

	f.edit("shards: 2", "ephemeral: true")
	wantGracePeriod(20 * time.Second)

	f.wipe()
	f.edit("ephemeral: true", "ephemeral: true\nmin-grace-period: 40s")
	wantGracePeriod(40 * time.Second)

	f.edit("min-grace-period: 40s", "") // the arbiter exists
	wantGracePeriod(40 * time.Second)
}

func TestEphemeral(t *testing.T) {
	f := newFixture(t)
	t.Setenv("COORDD_ADVERTISE", "10.9.9.9:7420") // a replica's address, which the file does not list
	f.edit(`- {name: a, site: aws, address: "10.0.0.1:7420"}`, "", "shards: 2", "ephemeral: true")
	f.wantChanged("", "b"+newMember+"job"+newClient)
	f.wantChanged("", "")
	f.wantChanged("--renew", "b[member.pem]job[client.pem]")

	f.must(os.Rename("c/members/b", "secret"))
	if code, _, stderr := f.coordd("serve --check --config secret/coordd.yaml"); code != 0 {
		t.Errorf("at another path: %s", stderr)
	}

	file, err := configfile.Read("secret/coordd.yaml")
	f.must(err)
	if file.Has("name", "advertise", "data-dir") {
		t.Error("the shared file has a setting of a single member")
	}

	f.edit("ephemeral: true", "ephemeral: true\nserve: {data-dir: /data}")
	f.wantRefusal("line 9: invalid data-dir")
	f.edit("ephemeral: true", "")
	f.wantRefusal("ephemeral cannot change")
}

func TestLostPartsAreNotReplaced(t *testing.T) {
	f := newFixture(t)
	f.init("")
	f.wipe()
	f.wantWarning(f.wantChanged("", ""), "majority")
	f.must(os.RemoveAll("c/ca"))
	f.wantRefusal("ca.pem is missing")
	f.must(os.Remove("c/ids.yaml"))
	f.wantRefusal("ids.yaml: no such file")
	if keys := f.table.Load().Keys(); len(keys) != 1 || !strings.Contains(keys[0], check.ScratchKey) {
		t.Errorf("the wiped table has %q, want only the scratch register", keys)
	}
}

func TestInterruptedRunIsRepeated(t *testing.T) {
	f := newFixture(t)
	first := f.init("")
	for _, unwritten := range []string{
		"clients members/b/policy.yaml", "clients members ca/a.pem", "clients members ids.yaml",
		"clients members ids.yaml ca",
	} {
		for name := range strings.FieldsSeq(unwritten) {
			f.must(os.RemoveAll("c/" + name))
		}
		if v := f.init(""); v.ArbiterID != first.ArbiterID || v.ClusterID != first.ClusterID {
			t.Errorf("without %s: the IDs changed", unwritten)
		}
	}
}

func TestBadFileChangesNothing(t *testing.T) {
	f := newFixture(t)
	good := f.text
	for _, c := range [][3]string{
		{good, "", "1: members is missing"},
		{"shards: 2", "shard: 2", `8: unknown key "shard"`},
		{"shards: 2", "shards: 9999", "8: invalid shards"},
		{"shards: 2", "authority-lease: 5", "8: invalid authority-lease: want a duration"},
		{"shards: 2", "ephemeral: 3", "8: invalid ephemeral: want true or false"},
		{"shards: 2", "serve: {ephemeral: true}", "8: ephemeral applies to the whole cluster"},
		{"shards: 2", "stores: []", "8: duplicate key stores"},
		{"shards: 2", "serve: {data_dir: d}", `8: unknown key "data_dir"; did you mean data-dir?`},
		{"shards: 2", "serve: {election-timeout: 1h}", "8: invalid election-timeout"},
		{"shards: 2", "serve: {arbiter-id: any}", "8: coordd init decides arbiter-id"},
		{"shards: 2", "policy: {revoked: [b]}", "8: "},
		{"shards: 2", "policy: {revoked: ['member:b']}", "8: b is both listed and revoked"},
		{"shards: 2", "policy: {rules: [{subject: b}]}", "8: field subject is unknown"},
		{"name: b,", "name: b.c,", `3: invalid name "b.c"`},
		{"name: job", "name: ../job", "7: invalid name"},
		{"name: job", "name: A", "7: the name A is already used on line 2"},
		{"site: azure, ", "", "3: site is missing"},
		{"b.example.com:7420", "b", `3: invalid address "b"`},
		{"b.example.com:7420", "b:0", "3: invalid advertise"},
		{"b.example.com", "0.0.0.0", "3: invalid host"},
		{"b.example.com:7420", "10.0.0.1:7421", "3: the address 10.0.0.1:7421 is already used"},
		{"members:", "members:\n- a", "2: want a mapping"},
		{"members:", "members:\n-", "2: name is missing"},
		{"[x]", "x", "7: invalid names: want a list"},
		{"[x]", "[x/]", `7: rule 1: invalid name "x/"`},
		{"- {name: job, names: [x]}", "", "1: clients is missing"},
		{"clients:", "- postgres://u:hunter2@h/d\nclients:", "6: invalid store URL"},
		{"clients:", "- postgres://u@h/d?password_file=none\nclients:", "6: open "},
	} {
		f.text = strings.Replace(good, c[0], c[1], 1)
		f.wantRefusal("line " + c[2])
		if outputDir("c").has() || len(f.table.Load().Keys()) > 0 {
			t.Fatalf("%q: init wrote something", c[1])
		}
	}
}

// isRevoked reports whether member a's policy rejects cert.
func (f *fixture) isRevoked(cert *x509.Certificate) bool {
	policy, err := auth.LoadPolicy("c/members/a/policy.yaml")
	f.must(err)

	return policy.CheckRevoked(cert) != nil
}

func (f *fixture) certificate(file string) *x509.Certificate {
	cert, err := pki.ReadCertificate(file)
	f.must(err)

	return cert
}

func TestOldKeysStayRevoked(t *testing.T) {
	const client, member = "c/clients/job/client.pem", "c/members/b/member.pem"

	f := newFixture(t)
	f.init("")
	removed := []*x509.Certificate{f.certificate(client), f.certificate(member)}

	f.must(os.RemoveAll("c/clients/job"))
	f.edit("name: job", "name: other", "name: b,", "name: c,")
	f.init("")
	f.edit("name: other", "name: job", "name: c,", "name: b,")
	f.init("")
	replaced := []*x509.Certificate{f.certificate(client), f.certificate(member)}

	f.wantChanged("--replace-key job,b",
		"a[policy.yaml]b[member.key member.pem policy.yaml]job[client.key client.pem]")
	f.wantChanged("", "")

	for i, cert := range slices.Concat(removed, replaced) {
		if !f.isRevoked(cert) {
			t.Errorf("old certificate %d, of %s, is accepted", i, cert.Subject)
		}
	}
	if f.isRevoked(f.certificate(client)) || f.isRevoked(f.certificate(member)) {
		t.Error("a new key is revoked")
	}

	if code, _, stderr := f.coordd("init c.yaml --replace-key nobody"); code != cli.ExitUsage {
		t.Errorf("for an unknown name: got code %d and %q", code, stderr)
	}
}

func TestRotateCA(t *testing.T) {
	const caFile, certFile = "c/members/a/ca.pem", "c/clients/job/client.pem"

	f := newFixture(t)
	f.init("")
	old := f.certificate(certFile)

	trusts := func(cert *x509.Certificate, bundle []byte) bool {
		opts := x509.VerifyOptions{Roots: x509.NewCertPool(), KeyUsages: cert.ExtKeyUsage}
		opts.Roots.AppendCertsFromPEM(bundle)
		_, err := cert.Verify(opts)
		return err == nil
	}
	bundle := func() []byte {
		text, err := os.ReadFile(caFile)
		f.must(err)
		return text
	}

	for _, step := range []struct{ early, name, changed, advice string }{
		{"switch", "start", "a[ca.pem]b[ca.pem]job[ca.pem]", "--rotate-ca switch"},
		{
			"finish", "switch", "a[member.key member.pem]b[member.key member.pem]job[client.key client.pem]",
			"--rotate-ca finish",
		},
		{"start", "finish", "a[ca.pem]b[ca.pem]job[ca.pem]", "closes the connections"},
	} {
		if code, _, _ := f.coordd("init c.yaml --rotate-ca " + step.early); code != cli.ExitUsage {
			t.Errorf("%s before %s: got code %d", step.early, step.name, code)
		}

		certBefore, bundleBefore := f.certificate(certFile), bundle()
		v := f.wantChanged("--rotate-ca "+step.name, step.changed)
		if !strings.Contains(fmt.Sprint(v.Advice), step.advice) {
			t.Errorf("%s: got the advice %q, want %q", step.name, v.Advice, step.advice)
		}
		if !trusts(certBefore, bundle()) || !trusts(f.certificate(certFile), bundleBefore) {
			t.Errorf("%s: machines with and without this step reject each other", step.name)
		}

		f.wantChanged("--rotate-ca "+step.name, "")
	}

	if trusts(old, bundle()) {
		t.Error("the old CA is still trusted")
	}

	f.init("--rotate-ca start")
	f.must(os.Rename("c/ca", "c/ca.previous"))
	if v := f.init(""); !strings.Contains(fmt.Sprint(v.Advice), "--rotate-ca finish") {
		t.Errorf("after an interrupted switch: got the advice %q", v.Advice)
	}
}

func TestReplacedStoreGetsCommands(t *testing.T) {
	f := newFixture(t)
	store := func(table string) string {
		server := httptest.NewServer(fakedynamo.New(table))
		t.Cleanup(server.Close)
		return "dynamodb://" + table + "?region=local&endpoint=" + server.URL
	}

	var table atomic.Pointer[fakedynamo.Table]
	table.Store(fakedynamo.New("other")) // the new table does not exist yet
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		table.Load().ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	old, replacement := store("old"), "dynamodb://new?region=local&endpoint="+server.URL

	f.edit("clients:", "- "+store("kept")+"\n- "+old+"\nclients:")
	f.init("")
	f.edit(old, replacement)
	f.init("") // the old URL must outlast a run

	v := f.init("")
	want := "\n  cd 'c/members/a'\n  coordd arbiter remove '" + old + "' --config coordd.yaml" +
		"\n  coordd arbiter add '" + replacement + "' --config coordd.yaml\nUntil arbiter add is done"
	if len(v.Advice) != 1 || !strings.Contains(v.Advice[0], want) {
		t.Fatalf("got the advice %q, want %q", v.Advice, want)
	}
	if strings.Contains(fmt.Sprint(v.Warnings), "does not exist") {
		t.Errorf("got the warnings %q, want none about the missing table", v.Warnings)
	}

	table.Store(fakedynamo.New("new"))
	for _, args := range []string{"remove " + old, "add " + replacement} {
		if code, _, stderr := f.coordd("arbiter " + args + " --yes --config c/members/a/coordd.yaml"); code != 0 {
			t.Fatalf("%s: %s", args, stderr)
		}
	}
	if v := f.init(""); len(v.Advice) > 0 {
		t.Errorf("after the change: got the advice %q", v.Advice)
	}
}

func TestGitIgnoresTheDirectory(t *testing.T) {
	f := newFixture(t)
	f.init("")

	text, err := os.ReadFile("c/.gitignore")
	if f.must(err); !strings.HasSuffix(string(text), "\n*\n") {
		t.Errorf("got %q, want a pattern for all files", text)
	}
}
