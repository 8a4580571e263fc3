package locktable

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/locktable/locktabletest"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
)

// credentials sets dummy credentials for the emulator.
func credentials(t *testing.T) {
	t.Helper()
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
}

func open(t *testing.T, name string) *Table {
	t.Helper()
	table, err := Open(t.Context(), Config{Table: name, Endpoint: dynamolocal.Endpoint(t), Region: "local"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(table.Close)
	return table
}

func TestReadScansAllPagesWithoutWriting(t *testing.T) {
	endpoint := dynamolocal.Endpoint(t)
	credentials(t)
	locks := locktabletest.New(t, endpoint, "pages", "")
	old := time.Now().Add(-time.Hour)
	var last uint64
	for i := range 3 {
		token, ok := locks.Acquire(fmt.Sprint("job", i), "w", old, old.Add(30*time.Second))
		if last = token; !ok {
			t.Fatal("the lock was not free")
		}
	}
	padding := strings.Repeat("x", 200_000) // a page has at most 1 MiB
	for i := range 12 {
		locks.Put(locktabletest.Item{
			"LockKey": locktabletest.S(fmt.Sprint("long", i)), "FencingToken": locktabletest.N("1"),
			"ExpirationTime": locktabletest.N("1"), "Padding": locktabletest.S(padding),
		})
	}
	before := locks.Content()
	f, err := open(t, "pages").Read(t.Context(), DefaultNames(), time.Now())
	if err != nil || f.Locks != 15 || f.MaxToken != last || f.Counter != last || f.Live != 0 {
		t.Errorf("got %+v, %v, want 15 locks and token %d", f, err, last)
	}
	if locks.Content() != before {
		t.Error("the table has changed")
	}
}

func TestReadDistinguishesWrongSchemaFromMissingTable(t *testing.T) {
	endpoint := dynamolocal.Endpoint(t)
	credentials(t)
	locktabletest.New(t, endpoint, "sorted", "Sort")
	locktabletest.New(t, endpoint, "empty", "")
	for name, want := range map[string]string{"sorted": "sort key Sort", "empty": "item not found"} {
		if _, err := open(t, name).Read(t.Context(), DefaultNames(), time.Now()); !errors.Is(err, ErrNotImportable) ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want ErrNotImportable with %s", name, err, want)
		}
	}
	names := DefaultNames()
	names.Key = "id"
	if _, err := open(t, "empty").Read(t.Context(), names, time.Now()); !errors.Is(err, ErrNotImportable) ||
		!strings.Contains(err.Error(), "LockKey, not id") {
		t.Errorf("got %v, want an error that names the actual key", err)
	}
	if _, err := open(t, "nowhere").Read(t.Context(), DefaultNames(), time.Now()); err == nil ||
		errors.Is(err, ErrNotImportable) || !strings.Contains(err.Error(), "ResourceNotFoundException") {
		t.Errorf("got %v, want a missing table", err)
	}
}
