package cosmoslocal

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

const checkTimeout = time.Minute

// check verifies the emulator behavior that the guard depends on. Without it, the guard's tests
// would pass or fail by chance.
func check(endpoint string) error {
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	p := &probe{ctx: ctx, documents: endpoint + "/dbs/check/colls/check/docs"}
	defer p.client.CloseIdleConnections()
	if err := p.create(endpoint); err != nil {
		return err
	}
	return errors.Join(p.batch(), p.condition())
}

// probe sends requests to the emulator in the format that the SDKs use.
type probe struct {
	ctx       context.Context
	client    http.Client
	documents string // URL of the document collection
}

func (p *probe) send(
	method, url, partition, body string, header ...string,
) (status int, payload json.RawMessage, err error) {
	r, err := http.NewRequestWithContext(p.ctx, method, url, strings.NewReader(body))
	if err != nil {
		return 0, nil, err
	}

	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("X-Ms-Version", "2020-11-05")
	r.Header.Set("X-Ms-Documentdb-Partitionkey", fmt.Sprintf("[%q]", partition))
	for _, h := range header {
		r.Header.Set(h, "True")
	}

	resp, err := p.client.Do(r)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	if err := json.NewDecoder(resp.Body).Decode(&payload); err != nil {
		return 0, nil, fmt.Errorf("%s %s: %s: %w", method, url, resp.Status, err)
	}
	return resp.StatusCode, payload, nil
}

// create creates a database with a container that is partitioned by /p.
func (p *probe) create(endpoint string) error {
	for _, resource := range []struct{ path, body string }{
		{"/dbs", `{"id":"check"}`},
		{"/dbs/check/colls", `{"id":"check","partitionKey":{"paths":["/p"],"kind":"Hash"}}`},
	} {
		if status, payload, err := p.send(http.MethodPost, endpoint+resource.path, "", resource.body); err != nil ||
			status != http.StatusCreated {
			return fmt.Errorf("POST %s: got %d %s, %v", resource.path, status, payload, err)
		}
	}
	return nil
}

// batch verifies that a failed batch is rolled back and reported as failed.
func (p *probe) batch() error {
	const operations = `[{"operationType":"Create","resourceBody":{"id":"first","p":"batch"}},{"operationType":"Delete","id":"absent"}]`
	status, payload, err := p.send(http.MethodPost, p.documents, "batch", operations,
		"X-Ms-Cosmos-Is-Batch-Request", "X-Ms-Cosmos-Batch-Atomic")
	if err != nil {
		return fmt.Errorf("send batch: %w", err)
	}

	var results []struct {
		StatusCode int `json:"statusCode"`
	}

	_ = json.Unmarshal(payload, &results) // a malformed response fails the comparison below
	var got []int
	for _, r := range results {
		got = append(got, r.StatusCode)
	}
	if want := []int{http.StatusFailedDependency, http.StatusNotFound}; status != http.StatusMultiStatus ||
		!slices.Equal(got, want) {
		return fmt.Errorf("batch with a failing second operation: got %d and %v, want 207 and %v", status, got, want)
	}
	if status, _, err := p.send(http.MethodGet, p.documents+"/first", "batch", ""); err != nil ||
		status != http.StatusNotFound {
		return fmt.Errorf("batches are not atomic: read after a failed batch: got %d, %v, want 404", status, err)
	}
	return nil
}

// condition verifies that a patch condition sees only the document in its own partition.
func (p *probe) condition() error {
	for partition, n := range map[string]int{"high": 100, "low": 1} {
		doc := fmt.Sprintf(`{"id":"same","p":%q,"someField":%d}`, partition, n)
		if status, payload, err := p.send(http.MethodPost, p.documents, partition, doc); err != nil ||
			status != http.StatusCreated {
			return fmt.Errorf("create a document: got %d %s, %v", status, payload, err)
		}
	}

	const patch = `{"condition":"FROM c WHERE c.someField <= 50","operations":[{"op":"set","path":"/patched","value":true}]}`
	for partition, want := range map[string]int{"high": http.StatusPreconditionFailed, "low": http.StatusOK} {
		if status, _, err := p.send(http.MethodPatch, p.documents+"/same", partition, patch); err != nil ||
			status != want {
			return fmt.Errorf("patch conditions cross partitions: partition %s: got %d, %v, want %d",
				partition, status, err, want)
		}
	}
	return nil
}
