package main

import (
	"bytes"
	"flag"
	"os"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var update = flag.Bool("update", false, "rewrite the golden file")

// The output must not depend on the random actors and writers.
func TestOutputMatchesGoldenFile(t *testing.T) {
	const golden = "testdata/output.txt"
	for range 8 {
		var out bytes.Buffer
		if err := run(&out); err != nil {
			t.Fatal(err)
		}
		if *update {
			if err := os.WriteFile(golden, out.Bytes(), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		want, err := os.ReadFile(golden)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(out.Bytes(), want) {
			t.Fatalf("got\n%s\nwant\n%s\nto accept the change, run go test ./examples/stock -update", out.Bytes(), want)
		}
	}
}
