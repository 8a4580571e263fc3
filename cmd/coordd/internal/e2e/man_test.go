package e2e

import (
	"cmp"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"

	"github.com/coordd/coordd/cmd/coordd/internal/app"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

var manDir = flag.String("man-dir", "", "keep the man pages in this directory")

// TestManPages generates a page for each command, and checks it. make man keeps the pages for the
// packages. As with the command-line reference, a test does this so that coordd does not link the generator.
func TestManPages(t *testing.T) {
	root, dir := app.NewRoot(), cmp.Or(*manDir, t.TempDir())
	commands := append(cli.Subcommands(root), root)
	root.Short, root.DisableAutoGenTag = "Grant exclusive leases with fencing tokens", true
	for _, cmd := range commands {
		cmd.Long = manText(cmd.Long)
		cmd.Use = strings.NewReplacer("*", `\*`, "<", `\<`, "[", `\[`).Replace(cmd.Use)
	}
	for _, topic := range root.Commands() {
		if topic.IsAdditionalHelpTopicCommand() {
			root.Long += "# " + strings.ToUpper(strings.ReplaceAll(topic.Name(), "-", " ")) + "\n" + manText(topic.Long)
		}
	}
	if err := doc.GenManTree(root, &doc.GenManHeader{Section: "1", Source: "coordd", Manual: "coordd manual"},
		dir); err != nil {
		t.Fatal(err)
	}
	if *manDir != "" {
		return // building a package does not need groff
	}
	if _, err := exec.LookPath("groff"); err != nil {
		if os.Getenv("CI") != "" {
			t.Fatal("groff is not installed; make deps installs it")
		}
		t.Skip("groff is not installed; make deps installs it")
	}
	for _, cmd := range commands {
		checkManPage(t, dir, cmd)
	}
}

// manText converts a help text to Markdown, which the generator expects.
func manText(long string) string {
	var b strings.Builder
	writeLong(&b, long)
	return b.String()
}

// checkManPage checks that groff renders cmd's page without warnings, and keeps its examples intact.
func checkManPage(t *testing.T, dir string, cmd *cobra.Command) {
	page := filepath.Join(dir, strings.ReplaceAll(cmd.CommandPath(), " ", "-")+".1")
	var warnings strings.Builder
	groff := exec.CommandContext(t.Context(), "groff", "-man", "-ww", "-Tascii", "-P-cbou", "-rLL=200n", page)
	groff.Stderr = &warnings
	text, err := groff.Output()
	if err != nil || warnings.Len() > 0 {
		t.Errorf("%s: %v: %s", page, err, &warnings)
	}
	for line := range strings.Lines(cmd.Short + "\n" + cmd.Example) {
		if !strings.Contains(string(text), strings.TrimSpace(line)) {
			t.Errorf("%s lacks %q", filepath.Base(page), line)
		}
	}
}
