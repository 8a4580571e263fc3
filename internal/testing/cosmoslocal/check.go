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

// patience is how long the check may take, which takes a moment.
const patience = time.Minute

// check looks whether an emulator does what a guard rests on: without it the tests would
// pass or fail by luck.
func check(endpoint string) error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	p := &probe{ctx: ctx, documents: endpoint + "/dbs/check/colls/check/docs"}
	defer p.client.CloseIdleConnections()
	if err := p.create(endpoint); err != nil {
		return err
	}
	return errors.Join(p.batch(), p.condition())
}

// probe speaks to an emulator as the SDKs do.
type probe struct {
	ctx       context.Context
	client    http.Client
	documents string // their URL
}

// send sends a request that concerns a partition, and returns status and body.
func (p *probe) send(method, url, partition, body string, header ...string) (status int, answer json.RawMessage, err error) {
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
	if err := json.NewDecoder(resp.Body).Decode(&answer); err != nil {
		return 0, nil, fmt.Errorf("%s %s: %s: %w", method, url, resp.Status, err)
	}
	return resp.StatusCode, answer, nil
}

// create makes a database, and a container in it that is partitioned by /p.
func (p *probe) create(endpoint string) error {
	for _, made := range []struct{ path, body string }{
		{"/dbs", `{"id":"check"}`},
		{"/dbs/check/colls", `{"id":"check","partitionKey":{"paths":["/p"],"kind":"Hash"}}`},
	} {
		if status, answer, err := p.send(http.MethodPost, endpoint+made.path, "", made.body); err != nil || status != http.StatusCreated {
			return fmt.Errorf("POST %s: got %d %s, %v", made.path, status, answer, err)
		}
	}
	return nil
}

// batch: of a batch that fails at its end nothing stays, and the answer says so.
func (p *probe) batch() error {
	const operations = `[{"operationType":"Create","resourceBody":{"id":"first","p":"batch"}},{"operationType":"Delete","id":"absent"}]`
	status, answer, err := p.send(http.MethodPost, p.documents, "batch", operations, "X-Ms-Cosmos-Is-Batch-Request", "X-Ms-Cosmos-Batch-Atomic")
	if err != nil {
		return fmt.Errorf("a batch: %w", err)
	}
	var results []struct {
		StatusCode int `json:"statusCode"`
	}
	_ = json.Unmarshal(answer, &results) // what is none is not as it must be
	var got []int
	for _, r := range results {
		got = append(got, r.StatusCode)
	}
	if want := []int{http.StatusFailedDependency, http.StatusNotFound}; status != http.StatusMultiStatus || !slices.Equal(got, want) {
		return fmt.Errorf("a batch whose second operation fails: got %d and %v, want 207 and %v", status, got, want)
	}
	if status, _, err := p.send(http.MethodGet, p.documents+"/first", "batch", ""); err != nil || status != http.StatusNotFound {
		return fmt.Errorf("batches are not atomic: the first operation of one that failed: got %d, %v, want 404", status, err)
	}
	return nil
}

// condition: the condition of a patch sees the document of its own partition alone.
func (p *probe) condition() error {
	for partition, n := range map[string]int{"high": 100, "low": 1} {
		doc := fmt.Sprintf(`{"id":"same","p":%q,"someField":%d}`, partition, n)
		if status, answer, err := p.send(http.MethodPost, p.documents, partition, doc); err != nil || status != http.StatusCreated {
			return fmt.Errorf("create a document: got %d %s, %v", status, answer, err)
		}
	}
	const patch = `{"condition":"FROM c WHERE c.someField <= 50","operations":[{"op":"set","path":"/patched","value":true}]}`
	for partition, want := range map[string]int{"high": http.StatusPreconditionFailed, "low": http.StatusOK} {
		if status, _, err := p.send(http.MethodPatch, p.documents+"/same", partition, patch); err != nil || status != want {
			return fmt.Errorf("conditions of patches look beyond their partition: in the %s one got %d, %v, want %d", partition, status, err, want)
		}
	}
	return nil
}
