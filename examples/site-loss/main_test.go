package main

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

func TestOutputMatchesREADME(t *testing.T) {
	tier.Require(t, tier.Integration)
	var out strings.Builder
	if err := run(&out); err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	readme, err := os.ReadFile("../../README.md")
	if err != nil {
		t.Fatal(err)
	}
	times := regexp.MustCompile(`(?m)^ ?\d+\.\ds`)
	if !strings.Contains(times.ReplaceAllString(string(readme), ""), times.ReplaceAllString(out.String(), "")) {
		t.Errorf("README.md does not show the demo's output:\n%s", &out)
	}
}
