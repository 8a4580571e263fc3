package deploytest

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/ports"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// initTerraform initializes a directory in a copy of deploy/terraform, so that no state or lock
// file reaches the repository. It returns a function that runs terraform there.
func initTerraform(t *testing.T, dir string, env ...string) func(args ...string) string {
	t.Helper()
	tmp := t.TempDir()
	run(t, nil, "tar", "-cf", tmp+"/src.tar", "--exclude=.terraform*", "--exclude=*.tfstate*",
		"--exclude=*.tfvars", "-C", "deploy/terraform", ".")
	run(t, nil, "tar", "-xf", tmp+"/src.tar", "-C", tmp)
	env = append(env, "CHECKPOINT_DISABLE=1", "TF_INPUT=0", "TF_CLI_ARGS=-no-color")
	terraform := func(args ...string) string {
		t.Helper()
		return run(t, env, append([]string{"terraform", "-chdir=" + filepath.Join(tmp, dir)}, args...)...)
	}
	args := []string{"init"}
	// scripts/deploy-tools installs the providers next to a directory in PATH.
	for _, bin := range filepath.SplitList(os.Getenv("PATH")) {
		plugins := filepath.Join(bin, "..", "plugins")
		if found, _ := filepath.Glob(plugins + "/*/hashicorp/azurerm"); found != nil {
			args = append(args, "-plugin-dir="+plugins)
		}
	}
	terraform(args...)
	return terraform
}

func TestTerraformModules(t *testing.T) {
	t.Parallel()
	require(t, "terraform")
	run(t, []string{"CHECKPOINT_DISABLE=1"}, "terraform", "fmt", "-check", "-recursive", "deploy/terraform")
	for _, dir := range []string{"aws", "azure", "azure-blob", "examples/two-clouds"} {
		t.Run(filepath.Base(dir), func(t *testing.T) {
			terraform := initTerraform(t, dir)
			// Validating the example also validates the modules.
			if strings.HasPrefix(dir, "examples/") {
				if out := terraform("validate"); strings.Contains(out, "Warning") {
					t.Error(out)
				}
			}
			if out := terraform("test"); strings.Contains(out, " 0 passed") {
				t.Error(out)
			}
		})
	}
}

// The emulator does not verify tokens or enforce policies. TestTerraformModules checks the policies.
func TestTerraformTableServesAClusterWithWebIdentity(t *testing.T) {
	t.Parallel()
	require(t, "terraform", "moto_server")
	const eksIssuer = "https://oidc.eks.eu-west-1.amazonaws.com/id/E"
	address := ports.Address(t)
	host, port, _ := net.SplitHostPort(address)
	moto := "http://" + address
	start(t, nil, "moto_server", "-H", host, "-p", port)
	terraform := initTerraform(t, "aws", "AWS_ENDPOINT_URL="+moto, "AWS_REGION=eu-central-1", "AWS_PROFILE=",
		"AWS_ACCESS_KEY_ID=admin", "AWS_SECRET_ACCESS_KEY=admin", "AWS_CONFIG_FILE="+os.DevNull)

	// The EKS issuer is already registered.
	eventually(t, func() error {
		form := url.Values{
			"Action": {"CreateOpenIDConnectProvider"}, "Url": {eksIssuer},
			"ClientIDList.member.1": {"sts.amazonaws.com"},
		}
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, moto, strings.NewReader(form.Encode()))
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		req.Header.Set("Authorization", "AWS4-HMAC-SHA256 Credential=admin/20260101/us-east-1/iam/aws4_request")
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		if resp.Body.Close(); resp.StatusCode != http.StatusOK {
			t.Fatalf("register the EKS issuer: %s", resp.Status)
		}
		return nil
	})
	terraform("apply", "-auto-approve", "-var=table_name=arbiter", fmt.Sprintf(`-var=clusters={
		eks = {issuer_url = %q, create_oidc_provider = false}
		aks = {issuer_url = "https://westeurope.oic.prod-aks.azure.com/T/A/"}}`, eksIssuer))
	var outputs struct {
		URL   struct{ Value string }
		Roles struct{ Value map[string]string } `json:"role_arns"`
	}
	if err := json.Unmarshal([]byte(terraform("output", "-json")), &outputs); err != nil {
		t.Fatal(err)
	}
	store := "--arbiter=" + outputs.URL.Value

	dir := t.TempDir()
	token := filepath.Join(dir, "token")
	// inPod returns a coordd command whose only source of credentials is the token file.
	inPod := func(cluster string, args ...string) []string {
		return slices.Concat([]string{
			"env", "-i", "HOME=" + dir, "AWS_ENDPOINT_URL_STS=" + moto, "AWS_ENDPOINT_URL_DYNAMODB=" + moto,
			"AWS_ROLE_ARN=" + outputs.Roles.Value[cluster], "AWS_WEB_IDENTITY_TOKEN_FILE=" + token, coordd,
		}, args)
	}
	check := inPod("aks", "arbiter", "check", store, "-o", "json")
	if out, err := command(t.Context(), nil, check...).CombinedOutput(); err == nil ||
		!strings.Contains(string(out), token) {
		t.Fatalf("check without a token: got %v, want an error that names the file\n%s", err, out)
	}
	if err := os.WriteFile(token, []byte("projected-token"), 0o600); err != nil {
		t.Fatal(err)
	}
	id := arbiterID(t, run(t, nil, inPod("eks", "arbiter", "init", store)...))
	var report struct {
		Checks []struct{ Name, Result, Detail string }
	}
	if err := json.Unmarshal([]byte(run(t, nil, check...)), &report); err != nil || len(report.Checks) == 0 {
		t.Fatalf("check reported nothing: %v", err)
	}
	for _, c := range report.Checks {
		// A busy machine can cause a warning about the latency of reads.
		if c.Result != "ok" && c.Name != "read" {
			t.Errorf("check: %+v", c)
		}
	}

	var members []string
	for i, cluster := range []string{"eks", "eks", "aks", "aks"} {
		name := fmt.Sprint(cluster, "-", i)
		members = append(members, ports.Address(t))
		start(t, nil, inPod(cluster, "serve", "--name", name, "--site", cluster, "--listen", members[i],
			"--http", "off", "--data-dir", filepath.Join(dir, name), store, "--arbiter-id", id)...)
	}
	addr := "--addr=" + strings.Join(members, ",")
	eventually(t, func() error {
		resp, err := readStatus(t, coordd, "status", addr, "-o", "json")
		got := resp.Cluster.GetMembers()
		if err != nil || len(got) != len(members) ||
			slices.ContainsFunc(got, func(m *coorddv1.Member) bool { return !m.Voter }) {
			return fmt.Errorf("want a healthy cluster of %d voters: %v\n%v", len(members), err, resp)
		}
		return nil
	})
	run(t, nil, coordd, "run", addr, "nightly", "--", "true")
}
