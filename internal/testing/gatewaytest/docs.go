// Package gatewaytest checks the examples in docs/guides/http.md against a running gateway.
package gatewaytest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/tier"
)

// example is a shell block and its documented output.
type example struct {
	commands string
	output   []string // lines; nil if no output is documented
}

var examples = regexp.MustCompile("(?ms)^```sh\n(.*?)^```\n(?:\n```json\n(.*?)^```\n)?")

// CheckDocs runs the shell blocks of file in order, in one shell, against the gateway at url. It
// compares the JSON field names and types with the documented output, and the values of
// exactFields. It runs only in the integration tier.
func CheckDocs(t *testing.T, file, url string) {
	t.Helper()
	RequireTools(t, "bash", "curl")
	content, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}

	var all []example
	for _, m := range examples.FindAllStringSubmatch(string(content), -1) {
		e := example{commands: strings.ReplaceAll(m[1], "http://127.0.0.1:7421", url)}
		if m[2] != "" {
			e.output = strings.Split(strings.TrimSpace(m[2]), "\n")
		}
		all = append(all, e)
	}
	if len(all) < 10 {
		t.Fatalf("found only %d shell blocks in %s", len(all), file)
	}

	for i, printed := range run(t, all) {
		if err := compare(all[i].output, printed); err != nil {
			t.Errorf("%v\n%sprinted\n%s\nbut the docs show\n%s",
				err, all[i].commands, printed, strings.Join(all[i].output, "\n"))
		}
	}
}

// RequireTools skips the test in the fast tier or if a tool is missing. In CI a missing tool fails.
func RequireTools(t *testing.T, tools ...string) {
	t.Helper()
	tier.Require(t, tier.Integration)
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			if os.Getenv("CI") != "" {
				t.Fatalf("this test needs %s, which is not installed", tool)
			}
			t.Skipf("this test needs %s, which is not installed", tool)
		}
	}
}

// separator precedes each example's output.
const separator = "--- example ---"

// run returns the output of each example.
func run(t *testing.T, all []example) []string {
	t.Helper()
	var script strings.Builder
	for _, e := range all {
		fmt.Fprintf(&script, "echo; echo '%s'\n%s", separator, e.commands)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-u", "-c", script.String())
	cmd.Dir = t.TempDir()
	cmd.WaitDelay = 5 * time.Second
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if ctx.Err() != nil {
		t.Fatalf("the examples did not finish: %v\n%s%s", context.Cause(ctx), out, stderr.String())
	}
	if stderr.Len() > 0 {
		t.Errorf("the examples wrote to stderr (%v): %s", err, stderr.String())
	}

	printed := strings.Split(string(out), separator+"\n")[1:]
	if len(printed) != len(all) {
		t.Fatalf("%d of %d examples ran (%v): %s", len(printed), len(all), err, out)
	}

	for i := range printed {
		printed[i] = strings.TrimSpace(printed[i])
	}
	return printed
}

// compare checks that every printed line matches a documented one and vice versa. It ignores line
// counts, because streams may batch differently.
func compare(want []string, printed string) error {
	if want == nil {
		return nil
	}

	lines := strings.Split(printed, "\n")
	var missing error
	found := make([]bool, len(want))
	for _, line := range lines {
		known := false
		for i, w := range want {
			err := compareLine(w, line)
			known = known || err == nil
			found[i] = found[i] || err == nil
			if err != nil {
				missing = err
			}
		}
		if !known {
			return fmt.Errorf("undocumented output line: %w", missing)
		}
	}
	if i := slices.Index(found, false); i >= 0 {
		return fmt.Errorf("documented line %d is missing: %w", i+1, missing)
	}
	return nil
}

func compareLine(want, got string) error {
	var w, g any
	if err := json.Unmarshal([]byte(want), &w); err != nil {
		return fmt.Errorf("%q: %w", want, err)
	}
	if err := json.Unmarshal([]byte(got), &g); err != nil {
		return fmt.Errorf("%q: %w", got, err)
	}
	if n, ok := w.(float64); ok && n != g {
		return fmt.Errorf("got %v, want %v", g, w)
	}
	return compareShape("", w, g)
}

// exactFields are compared by value. That includes queue positions but not topic positions.
var exactFields = []string{
	"code", "reason", "waited", "transferred", "ready", "held", "position", "complete", "deleted", "confirmed", "n",
}

func isExact(field string, value any) bool {
	_, text := value.(string)
	return slices.Contains(exactFields, field) && !(field == "position" && text)
}

// compareShape compares JSON types recursively. null matches any object.
func compareShape(where string, want, got any) error {
	switch w := want.(type) {
	case map[string]any:
		g, ok := got.(map[string]any)
		if got == nil {
			return nil
		}
		if !ok || len(g) != len(w) {
			return fmt.Errorf("%s: got %v, want the fields of %v", where, got, want)
		}
		for field, value := range w {
			other, ok := g[field]
			switch {
			case !ok:
				return fmt.Errorf("%s.%s: missing", where, field)
			case isExact(field, value) && other != value:
				return fmt.Errorf("%s.%s: got %v, want %v", where, field, other, value)
			}
			if err := compareShape(where+"."+field, value, other); err != nil {
				return err
			}
		}
		return nil
	case []any:
		g, ok := got.([]any)
		if !ok || (len(g) == 0) != (len(w) == 0) {
			return fmt.Errorf("%s: got %v, want one like %v", where, got, want)
		}
		for i, element := range g {
			if err := compareShape(fmt.Sprintf("%s[%d]", where, i), w[0], element); err != nil {
				return err
			}
		}
		return nil
	case nil:
		if _, ok := got.(map[string]any); ok || got == nil {
			return nil
		}
	}
	if fmt.Sprintf("%T", want) != fmt.Sprintf("%T", got) {
		return fmt.Errorf("%s: got %v, want one like %v", where, got, want)
	}
	return nil
}
