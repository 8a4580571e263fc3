package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/gatewaytest"
)

// holderProgram uses the HTTP guide's holder. On SIGUSR2, it reports when it has kept the lease for another TTL.
const holderProgram = `
const members = process.argv.slice(2), request = { name: "js", ttl_ms: 10000 };
await withLease(members, request, () => withLease(members, request, () => {}).catch(e => console.log(e.cause.code)));
await withLease(members, request, async lease => {
  process.on("SIGUSR2", () => setTimeout(() => { lease.check(); console.log("outlasted"); }, request.ttl_ms));
  console.log("holding");
  for (;; await sleep(50)) lease.check();
});
`

func TestHTTPGuideHolder(t *testing.T) {
	gatewaytest.RequireTools(t, "node")
	integration(t, light)
	guide, err := os.ReadFile("../../../../docs/guides/http.md")
	sample := regexp.MustCompile("(?s)```js\n(// lease.mjs.*?)```").FindSubmatch(guide)
	if sample == nil {
		t.Fatalf("the guide has no holder (%v)", err)
	}
	program := filepath.Join(t.TempDir(), "holder.mjs")
	if err := os.WriteFile(program, append(sample[1], holderProgram...), 0o600); err != nil {
		t.Fatal(err)
	}
	s := newTestCluster(t)
	s.flags = arbiterTable(t, quickSettings...).flags()
	for i := range s.members {
		s.start(i)
	}
	s.ready(30 * time.Second)
	holder := startProcess(t, commandOf(t, "node", program, s.url(0), s.url(1), s.url(2)))
	holder.waitOutput("HELD\nholding", 20*time.Second)

	// With one of three members left, the holder must get past the silent ones and reclaim its lease.
	s.members[0].signal(syscall.SIGSTOP)
	s.members[1].signal(syscall.SIGSTOP)
	holder.signal(syscall.SIGUSR2)
	holder.waitOutput("outlasted", 20*time.Second)

	s.members[2].signal(syscall.SIGSTOP)
	if code := holder.wait(12 * time.Second); code == 0 || !strings.Contains(holder.out.String(), "lease js was lost") {
		t.Errorf("got exit code %d, want the loss of the lease", code)
	}
}
