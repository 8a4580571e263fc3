package arch

import (
	"os/exec"
	"strings"
	"testing"
)

func TestResultsRepeatTheCauseOfAFailure(t *testing.T) {
	dump := "    process_test.go:9: coordd wrote:\n" + strings.Repeat("        a process's log\n", 500)
	cmd := exec.CommandContext(t.Context(), "../../scripts/results")
	cmd.Stdin = strings.NewReader("=== RUN   TestA\n" + strings.Repeat("    a_test.go:1: progress\n", 1000) +
		"=== RUN   TestB\n    b_test.go:1: unrelated\n" +
		"=== NAME  TestA\n    a_test.go:2: the cause\n" + strings.Repeat("    a node's log\n", 1000) +
		strings.Repeat(dump, 20) + "        the last line\n" +
		"--- FAIL: TestA (1.00s)\n--- PASS: TestB (1.00s)\nFAIL\nFAIL\texample.com/a\t1.0s\n")
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	_, log, _ := strings.Cut(string(out), "log of TestA:\n")
	if !strings.Contains(log, "the cause") || !strings.Contains(log, "the last line") ||
		strings.Contains(log, "unrelated") || len(log) > 6100 {
		t.Errorf("got %d bytes, want at most 6 kB of TestA's log with its cause and its end:\n%s", len(log), log)
	}
}
