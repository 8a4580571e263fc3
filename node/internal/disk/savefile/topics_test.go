package savefile

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

func message(topic string, index uint64, size int) topicsync.Entry {
	return topicsync.Entry{Topic: topic, Index: index, Age: time.Hour, Message: &topics.Message{
		Topic: topic, Dot: vclock.Dot{Actor: vclock.Actor{1}, Counter: index + 1},
		ID:    topics.ID{Publisher: [16]byte{2}, Count: 3},
		After: vclock.UpTo(vclock.Actor{2}, 4), Payload: make([]byte, size), Node: "n1", Site: "aws", At: 7,
	}}
}

func header(topic string, index uint64) topicsync.Entry {
	return topicsync.Entry{Topic: topic, Index: index, Floor: vclock.UpTo(vclock.Actor{1}, index)}
}

// writeEntries opens the file, makes one write per batch, and returns what the next Open finds.
func writeEntries(t *testing.T, dir string, batches ...[]topicsync.Entry) Content {
	t.Helper()
	f, _, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, b := range batches {
		err = errors.Join(err, f.Write("n1.1", []Record{{key("a"), state(1, 1)}}, b...))
	}
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
	f, content, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	return content
}

func TestTopicsRoundTrip(t *testing.T) {
	got := writeEntries(t, t.TempDir(),
		[]topicsync.Entry{
			message("t", 0, 1), message("t", 1, 1), message("tt", 0, 1), header("u", 1), message("u", 1, 1),
		},
		[]topicsync.Entry{header("t", 1), message("t", 2, 1), {Topic: "u", Index: 2}},
	)
	for i := range got.Topics {
		got.Topics[i].Age = got.Topics[i].Age.Truncate(time.Minute)
	}
	want := []topicsync.Entry{header("t", 1), message("t", 1, 1), message("t", 2, 1), message("tt", 0, 1)}
	if !reflect.DeepEqual(got.Topics, want) || len(got.Records) != 1 {
		t.Errorf("got %+v, want one checkpoint and %+v", got, want)
	}
}

func TestRetentionLimitsFileSize(t *testing.T) {
	const retained, size = 16, 16 << 10
	var batches [][]topicsync.Entry
	for base := uint64(0); base < 64*retained; base += retained {
		batch := []topicsync.Entry{header("t", base)}
		for i := range uint64(retained) {
			batch = append(batch, message("t", base+i, size))
		}
		batches = append(batches, batch)
	}
	dir := t.TempDir()
	writeEntries(t, dir, batches...)
	info, err := os.Stat(filepath.Join(dir, Name))
	if err != nil {
		t.Fatal(err)
	}
	if limit := int64(8 * retained * size); info.Size() > limit {
		t.Errorf("the file has %d bytes, want at most %d", info.Size(), limit)
	}
}

func TestDamagedEntry(t *testing.T) {
	value := topicsync.AppendMessage([]byte{version, 1}, message("t", 0, 5).Message)
	for n := range len(value) + 1 {
		if _, err := decodeEntry(messageKey("t", 0), value[:n], time.Now()); (err == nil) != (n == len(value)) {
			t.Errorf("%d of %d bytes: got %v", n, len(value), err)
		}
	}
}

func TestEntryAgeFollowsWallClock(t *testing.T) {
	value := topicsync.AppendMessage([]byte{version, 100}, message("t", 0, 5).Message)
	for now, want := range map[int64]time.Duration{1100: time.Second, 50: 0} {
		if e, err := decodeEntry(messageKey("t", 0), value, time.UnixMilli(now)); err != nil || e.Age != want {
			t.Errorf("at %d ms: got the age %v (%v), want %v", now, e.Age, err, want)
		}
	}
}
