package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
)

// listStores runs a command that prints the stores that its flags select.
func listStores(t *testing.T, args ...string) (output string, code int) {
	var store flagset.Arbiter
	cmd := &cobra.Command{Use: "list", Args: cobra.NoArgs, RunE: func(cmd *cobra.Command, _ []string) error {
		replicas, err := store.Replicas(cmd.Context(), nil)
		defer storeurl.CloseAll(replicas)
		for _, r := range replicas {
			fmt.Fprintf(cmd.OutOrStdout(), "%s [%s]\n", r.Name, r.Site)
		}
		return err
	}}
	store.Register(cmd.Flags())
	root := &cobra.Command{Use: "coordd"}
	root.AddCommand(cmd)
	var out strings.Builder
	code = Execute(t.Context(), Setup(root), append([]string{"list"}, args...), nil, &out, &out)
	return out.String(), code
}

func TestArbiterURLsComeFromFlagsOrTheEnvironment(t *testing.T) {
	const a, b = "dynamodb://a?region=r&site=aws", "dynamodb://b?region=r&endpoint=http://127.0.0.1:8000"
	const want = "DynamoDB table a in r [aws]\nDynamoDB table b in r at 127.0.0.1:8000 []\n"
	t.Setenv("COORDD_ARBITER", "dynamodb://overridden?region=r")
	if got, _ := listStores(t, "--arbiter", a, "--arbiter", b); got != want {
		t.Errorf("flags: got %q, want %q", got, want)
	}
	t.Setenv("COORDD_ARBITER", a+"  "+b)
	if got, _ := listStores(t); got != want {
		t.Errorf("environment: got %q, want %q", got, want)
	}
}

func TestEachKindOfStoreHasAName(t *testing.T) {
	got, _ := listStores(t, "--arbiter", "azblob://acme/coordd?site=azure&key_file=/k", "--arbiter",
		"postgresql://u@DB.example.com/d?table=s.t&channel_binding=require&connect_timeout=10")
	if want := "Azure Blob container coordd in acme [azure]\n" +
		"PostgreSQL table s.t in d at db.example.com:5432 []\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestBadArbiterURLsAreRejectedWithoutTheirSecrets(t *testing.T) {
	const a = "dynamodb://a?region=r"
	for line, want := range map[string]string{
		"--arbiter postgres://u:hunter2@h/db":                                                  "has a password",
		"--arbiter postgres://u:1?hunter2@h/db":                                                "has a password",
		"--arbiter postgres://u@h/db?password=hunter2":                                         "has a password",
		"--arbiter azblob://a/c?sv=1&sig=hunter2":                                              "has a password",
		"--arbiter dynamodb://a?endpoint=http%3A%2F%2Fu%3Ahunter2%40h":                         "has a password",
		"--arbiter password=hunter2":                                                           "want dynamodb://TABLE",
		"--arbiter " + a + " postgres://u:hunter2@h/db":                                        "unexpected arguments",
		"--arbiter azblob://acme/coordd?endpoint=https://acme-secondary.blob.core.windows.net": "stale data",
		"--arbiter azblob://acme/coordd/a":                                                     "invalid container",
		"--arbiter postgres://u@[::1]:5432":                                                    "a database are required",
		"--arbiter postgres://u@h/db?table=a%3Bb":                                              "invalid table",
		"--arbiter s3://hunter2":                                                               "want dynamodb://TABLE",
		"--arbiter " + a +
			"&secret=hunter2": `unknown parameter "secret"`,
		"--arbiter " + a + "&region=s":      "region is repeated",
		"--arbiter dynamodb://a/b?region=r": "want dynamodb://TABLE",
		"--arbiter " + a + " --arbiter " + a +
			"&site=x": "lists DynamoDB table a in r twice",
		"--arbiter " + a + "&prefix=a/b":      "invalid prefix",
		"--arbiter-id 12 --arbiter " + a:      "invalid --arbiter-id",
		strings.Repeat("--arbiter "+a+" ", 5): "has 5 URLs",
	} {
		got, code := listStores(t, strings.Fields(line)...)
		if code != ExitUsage || !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q and exit code %d, want %q", line, got, code, want)
		}
	}
}
