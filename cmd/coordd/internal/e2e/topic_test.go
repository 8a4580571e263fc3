package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/vclock/topics"
)

func TestTopicUsage(t *testing.T) {
	long := filepath.Join(t.TempDir(), "long")
	if err := os.WriteFile(long, make([]byte, topics.MaxPayload+1), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name string
		args []string
		want string
	}{
		{"a reserved name", []string{"topic", "publish", "coordd/journal"}, "without the reserved prefix"},
		{"a name with a space", []string{"topic", "publish", "a b"}, "printable ASCII without spaces"},
		{"a topic to read", []string{"topic", "tail", "coordd/other"}, "without the reserved prefix"},
		{
			"a position",
			[]string{"topic", "publish", "stock", "--after", "soon"},
			`invalid --after "soon": want a position`,
		},
		{
			"a position to begin at",
			[]string{"topic", "tail", "stock", "--from", "1.x"},
			`invalid --from "1.x": want a position`,
		},
		{"a long message", []string{"topic", "publish", "stock", long}, "longer than 65536 bytes"},
		{"no such file", []string{"topic", "publish", "stock", long + "er"}, "no such file"},
		{"a confirmation", []string{"topic", "publish", "stock", "--confirm", "some"}, `invalid --confirm "some"`},
		{"dev without topics", []string{"dev", "--max-topics", "0"}, "invalid --max-topics 0: want more than 0"},
		{
			"serve with a small total", []string{
				"serve", "--name", "n1", "--data-dir", "d", "--join", nowhere, "--topic-total-bytes", "200000",
			}, `invalid --topic-total-bytes "200000": want 16777216 to`,
		},
		{
			"serve with large values", []string{
				"serve", "--name", "n1", "--data-dir", "d", "--join", nowhere, "--checkpoint-value-bytes", "2000000",
			}, `invalid --checkpoint-value-bytes "2000000": want 1 to 1048576`,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := inProcess(t, c.args...); got.code != cli.ExitUsage || !strings.Contains(got.stderr, c.want) {
				t.Errorf("got %+v, want code %d and %q", got, cli.ExitUsage, c.want)
			}
		})
	}
	if got := inProcess(t, "topic", "tail", "stock", "--addr", nowhere,
		"--timeout", "300ms"); got.code != cli.ExitUnavailable ||
		!strings.Contains(got.stderr, "gave up after 300ms (--timeout)") {
		t.Errorf("got %+v, want a timeout", got)
	}
	if got := inProcess(t, "topic", "tail", "stock", "--follow", "--addr", nowhere,
		"--timeout", "300ms"); got.code != cli.ExitUnavailable ||
		!strings.Contains(got.stderr, "gave up after 300ms (--timeout)") {
		t.Errorf("got %+v, want a timeout", got)
	}
}

func TestTopicsAndEventsReachAllMembers(t *testing.T) {
	integration(t, light)
	port := freePorts(t, devSize)
	dev := launch(t, "dev", "--listen", ports.Loopback(port), "--topic-messages", "3")
	dev.waitOutput("in two other terminals", 15*time.Second)
	at := func(i int) string { return ports.Loopback(port + i*portStep) }
	setenv(t, "COORDD_ADDR", at(0))
	publish := func(node int, text string, flags ...string) (view statecmd.PublishedView) {
		t.Helper()
		got := command(t, append([]string{
			"topic", "publish", "stock", tempFile(t, text), "--addr", at(node), "-o", "json",
		}, flags...)...)
		if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil {
			t.Fatalf("publish %q: got %+v (%v)", text, got, err)
		}
		return view
	}
	follower := launch(t, "topic", "tail", "stock", "--follow", "--addr", at(2))
	one := publish(0, "one")
	two := publish(1, "two\n", "--after", one.Position, "--confirm", "all")
	follower.waitOutput("one\ntwo\n", 10*time.Second)

	if got := command(t, "topic", "tail", "stock", "--addr", at(2)); got.code != 0 || got.stdout != "one\ntwo\n" {
		t.Errorf("got %+v, want both in order", got)
	}
	var line statecmd.MessageView
	got := command(t, "topic", "tail", "stock", "--addr", at(2), "--from", one.Position, "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &line); err != nil || line.ID != two.ID ||
		line.Position != two.Position || string(*line.Payload) != "two\n" || line.Node != "n2" || line.Site != "dev" ||
		line.At == nil {
		t.Errorf("got %+v (%v), want the second message", got, err)
	}
	for range 3 {
		two = publish(1, "more", "--after", two.Position, "--confirm", "all")
	}
	if got := command(t, "topic", "tail", "stock"); got.code != 0 || got.stdout != "more\nmore\nmore\n" ||
		!strings.Contains(got.stderr, "2 messages were missed") {
		t.Errorf("got %+v, want three messages and the missed count", got)
	}
	var list statecmd.TopicsView
	got = command(t, "topic", "list", "st", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &list); err != nil || len(list.Topics) != 1 ||
		list.Topics[0].Topic != "stock" || list.Topics[0].Messages != 3 || list.Topics[0].Position != two.Position {
		t.Errorf("got %+v (%v), want the one topic, with its position %s", got, err, two.Position)
	}
	if got := command(t, "status", "--verbose"); !strings.Contains(got.stdout, "topics            1, 3 messages, ") ||
		!strings.Contains(got.stdout, "synced            yes\n") {
		t.Errorf("got %+v, want the topic and a synced node", got)
	}
	t.Run("events", func(t *testing.T) { testDevEvents(t, socketIn(dev.out.String())) })
	dev.signal(syscall.SIGINT)
	if got := dev.wait(15 * time.Second); got != 0 {
		t.Errorf("got code %d at SIGINT, want 0", got)
	}
}

// testDevEvents checks the events for lease changes, a handover and a rejected checkpoint.
func testDevEvents(t *testing.T, socket string) {
	if got := command(t, "run", "nightly", "--", "true"); got.code != 0 {
		t.Fatalf("got %+v", got)
	}
	logs := func(flags ...string) string {
		t.Helper()
		got := command(t, append([]string{"events"}, flags...)...)
		if got.code != 0 {
			t.Fatalf("got %+v, want the events", got)
		}
		return got.stdout
	}
	eventually(t, 10*time.Second, "the changes of the lease", func() bool {
		all := logs()
		granted, released := strings.Index(all, "granted      nightly"), strings.Index(all, "released     nightly")
		return granted >= 0 && granted < released
	})
	token, proof, _ := strings.Cut(
		command(t, "run", "nightly", "--", "sh", "-c", `printf %s "$COORDD_FENCING_TOKEN $COORDD_PROOF"`).stdout, " ",
	)
	if got := command(t, "run", "nightly", "--", binary(t), "checkpoint", "put", "nightly", tempFile(t, "36"),
		"--confirm", "all"); got.code != 0 {
		t.Fatalf("the next holder: got %+v, want it saved", got)
	}
	follower := launch(t, "events", "--follow")
	if got := command(t, "checkpoint", "put", "nightly", tempFile(t, "37"), "--token", token,
		"--proof", proof); got.code != cli.ExitLost {
		t.Errorf("got %+v, want it rejected", got)
	}
	if got := command(t, "authority", "failover", "--to", "fallback", "--admin-socket", socket); got.code != 0 {
		t.Fatalf("failover: got %+v", got)
	}
	if got := command(t, "run", "weekly", "--", "true"); got.code != 0 {
		t.Errorf("got %+v, want a grant in fallback mode", got)
	}
	want := []string{
		"rejected stale checkpoint 'checkpoint' of 'nightly': token " + token + ", newest ",
		"granted 'weekly' in fallback mode: token ",
	}
	for _, name := range []string{"n1", "n2", "n3"} {
		want = append(want, name+" (dev)          mode fallback in epoch 2: handover by ")
	}
	eventually(t, 15*time.Second, "each event appears once", func() bool {
		all := logs("--concurrent") // a single site has no concurrent events
		for _, w := range want {
			if n := strings.Count(all, w); n > 1 {
				t.Fatalf("%q appears %d times in %s", w, n, all)
			} else if n == 0 {
				return false
			}
		}
		return !strings.Contains(all, "concurrent with")
	})
	for _, w := range want[1:] { // the first may precede the start of --follow
		follower.waitOutput(w, 10*time.Second)
	}
	for _, line := range strings.Split(strings.TrimSpace(logs("-o", "json")), "\n") {
		var v statecmd.EventView
		if err := json.Unmarshal([]byte(line), &v); err != nil || v.Source == "" || v.Kind == "" {
			t.Errorf("got %s (%v), want an event", line, err)
		}
	}
}
