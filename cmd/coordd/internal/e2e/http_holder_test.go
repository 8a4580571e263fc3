package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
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

// writeHolder writes the guide's holder and main to a file, and returns its path.
func writeHolder(t *testing.T, main string) string {
	t.Helper()
	guide, err := os.ReadFile("../../../../docs/guides/http.md")
	sample := regexp.MustCompile("(?s)```js\n(// lease.mjs.*?)```").FindSubmatch(guide)
	if sample == nil {
		t.Fatalf("the guide has no holder (%v)", err)
	}
	program := filepath.Join(t.TempDir(), "holder.mjs")
	if err := os.WriteFile(program, append(sample[1], main...), 0o600); err != nil {
		t.Fatal(err)
	}
	return program
}

func TestHTTPGuideHolder(t *testing.T) {
	gatewaytest.RequireTools(t, "node")
	integration(t, light)
	program := writeHolder(t, holderProgram)
	s := startCluster(t, clusterConfig{
		size: 3, arbiter: arbiterTable(t, quickSettings...), waitTimeout: 30 * time.Second,
	})
	holder := startProcess(t, commandOf(t, "node", program, s.url(0), s.url(1), s.url(2)))
	holder.waitOutput("HELD\nholding", 20*time.Second)

	// With one of three members left, the holder must get past the silent ones and reclaim its lease.
	s.pause(0, 1)
	holder.signal(syscall.SIGUSR2)
	holder.waitOutput("outlasted", 20*time.Second)

	s.pause(2)
	if code := holder.wait(12 * time.Second); code == 0 || !strings.Contains(holder.out.String(), "lease js was lost") {
		t.Errorf("got exit code %d, want the loss of the lease", code)
	}
}

// waiterProgram queues behind its own lease, through a silent member at first. It then loses a lease.
const waiterProgram = `
import assert from "node:assert/strict";

const url = process.argv[2];
const silent = http.createServer(() => {}).listen(0, "127.0.0.1");
await once(silent, "listening");

async function waited() {
  const { waiters } = await json(await send(url + "/v1/queue?name=js", "GET"));
  return Number(waiters?.[0]?.waiting_ms ?? 0);
}

let waiter;
const first = await withLease([url], { name: "js" }, async lease => {
  const members = ["http://127.0.0.1:" + silent.address().port, url];
  waiter = withLease(members, { name: "js", wait_ms: 600_000 }, next => next.token);
  while (await waited() < 7000) await sleep(200); // longer than the timeout of other calls
  return lease.token;
});
assert.equal(typeof first, "number");
assert.ok(await waiter > first);

const pause = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 5000);
await assert.rejects(withLease([url], { name: "js", ttl_ms: 5000 }, pause), /lease js was lost/);
process.exit(0);
`

func TestHTTPGuideHolderWaitsAndReportsLossOverTLS(t *testing.T) {
	gatewaytest.RequireTools(t, "node")
	integration(t, light)
	ca := newCertAuthority(t)
	_, addr := serveTLS(t, ca.issue("n1"))

	files, err := pki.Client(ca.dir, "billing", time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	setenv(t, "COORDD_CA", files.CA)
	setenv(t, "COORDD_CERT", files.Cert)
	setenv(t, "COORDD_KEY", files.Key)

	url := strings.Replace(httpURL(addr), "http:", "https:", 1)
	holder := startProcess(t, commandOf(t, "node", writeHolder(t, waiterProgram), url))
	if code := holder.wait(2 * time.Minute); code != 0 {
		t.Errorf("got exit code %d, want 0", code)
	}
}
