package locktable

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

var now = time.Unix(1_790_000_000, 500_000_000)

func num(s any) Value     { return Value{Type: "N", Text: fmt.Sprint(s)} }
func text(s string) Value { return Value{Type: "S", Text: s} }

// lock returns an item as a worker writes it.
func lock(key string, token, expires any) Item {
	return Item{
		"LockKey": text(key), "SessionId": text("s-" + key), "FencingToken": num(token), "ExpirationTime": num(expires),
	}
}

func generator(counter Value) Item {
	return Item{"LockKey": text("FencingTokenGenerator"), "TokenValue": counter}
}

// analyze analyzes a table whose last item is the generator.
func analyze(names Names, items ...Item) (Findings, error) {
	an := newAnalyzer(names, now)
	for _, item := range items {
		an.Add(item)
	}
	an.Generator(items[len(items)-1])
	return an.Findings()
}

const past = 1_789_999_000

func TestFindingsReportHighestToken(t *testing.T) {
	f, err := analyze(DefaultNames(),
		lock("a", 7, past), lock("b", 41, past), lock("@c", 3, past*1000), lock("nöt\nprintable", 4, 0),
		generator(num(40)))
	if err != nil || f.Locks != 4 || f.MaxToken != 41 || f.MaxTokenKey != "b" || f.Counter != 40 ||
		f.IssuedDuringScan != 0 || f.Live != 0 || f.Invalid != 2 {
		t.Errorf("got %+v, %v", f, err)
	}
	if want := []Unit{Seconds, Milliseconds}; !slices.Equal(f.Units, want) {
		t.Errorf("got units %v, want %v", f.Units, want)
	}
	if len(f.InvalidKeys) != 2 || f.InvalidKeys[0].Key != "@c" || f.InvalidKeys[0].Err == nil {
		t.Errorf("got %+v, want the two invalid keys", f.InvalidKeys)
	}
	// The counter can exceed every lock's token, because failed acquires use up tokens too.
	if f, err := analyze(DefaultNames(), lock("a", 7, past), generator(num(1e9))); err != nil || f.MaxToken != 1e9 ||
		f.MaxTokenKey != "FencingTokenGenerator" {
		t.Errorf("got %+v, %v, want the counter's token", f, err)
	}
	if f, err := analyze(DefaultNames(), generator(num(12))); err != nil || f.Locks != 0 || f.MaxToken != 12 {
		t.Errorf("got %+v, %v, want only the counter", f, err)
	}
}

func TestTokensIssuedDuringScanAreCounted(t *testing.T) {
	an := newAnalyzer(DefaultNames(), now)
	an.Add(generator(num(10)))
	an.Add(lock("a", 10, past))
	an.Generator(generator(num(13)))
	if f, err := an.Findings(); err != nil || f.IssuedDuringScan != 3 || f.MaxToken != 13 {
		t.Errorf("got %+v, %v, want 3 tokens issued during the scan", f, err)
	}
}

func TestExpiryIsComparedInWholeUnits(t *testing.T) {
	sec, ms := now.Unix(), now.UnixMilli()
	for _, c := range []struct {
		expires any
		unit    Unit
		live    bool
	}{
		{0, Seconds, false},
		{sec - 1, Seconds, false},
		{sec, Seconds, true},
		{fmt.Sprintf("%d.25", sec-2), Seconds, false},
		{fmt.Sprintf("%d.75", sec), Seconds, true},
		{"1.8E+9", Seconds, true},
		{ms - 1, Milliseconds, false},
		{ms, Milliseconds, true},
		{now.UnixMicro() - 1, Microseconds, false},
		{now.UnixMicro() + 1, Microseconds, true},
		{now.UnixNano() - 1, Nanoseconds, false},
		{now.UnixNano() + 1, Nanoseconds, true},
	} {
		f, err := analyze(DefaultNames(), lock("a", 1, c.expires), generator(num(1)))
		if err != nil || (f.Live == 1) != c.live || f.Units[0] != c.unit {
			t.Errorf("until %v: got %+v, %v, want live %v, in %v", c.expires, f, err, c.live, c.unit)
		}
		if c.live && (f.LiveList[0].Key != "a" || f.LiveList[0].Session != "s-a" ||
			f.LiveList[0].Expiry.Year() < 2026 || f.LiveList[0].Expiry.Year() > 2027) {
			t.Errorf("until %v: got %+v", c.expires, f.LiveList)
		}
	}
	forever := lock("a", 1, 0)
	delete(forever, "ExpirationTime")
	if f, err := analyze(DefaultNames(), forever, generator(num(1))); err != nil || f.Live != 1 ||
		!f.LiveList[0].Expiry.IsZero() {
		t.Errorf("no expiry: got %+v, %v, want a lock that never expires", f, err)
	}
}

func TestMalformedItemsAreRejected(t *testing.T) {
	without := func(attribute string) Item {
		item := lock("a", 1, past)
		delete(item, attribute)
		return item
	}
	with := func(attribute string, v Value) Item {
		item := lock("a", 1, past)
		item[attribute] = v
		return item
	}
	good := generator(num(1))
	for _, c := range []struct {
		name  string
		items []Item
		want  []string
	}{
		{
			"no token",
			[]Item{without("FencingToken"), good},
			[]string{`item "a" has no attribute FencingToken`, "--token-attribute"},
		},
		{
			"a token beyond all epochs",
			[]Item{lock("a", uint64(1)<<53, past), good},
			[]string{"9007199254740992", "at most 4503595331354623"},
		},
		{"a token above the limit", []Item{lock("a", MaxToken+1, past), good}, []string{fmt.Sprint(MaxToken)}},
		{
			"nanoseconds as a token",
			[]Item{lock("a", now.UnixNano(), past), good},
			[]string{"1790000000500000000", "reset the tokens"},
		},
		{"a huge token", []Item{lock("a", "1E+125", past), good}, []string{"1E+125", "at most"}},
		{"a fraction", []Item{lock("a", "7.5", past), good}, []string{"7.5", "whole number"}},
		{"a negative token", []Item{lock("a", -7, past), good}, []string{"-7", "negative"}},
		{"a string", []Item{with("FencingToken", text("7")), good}, []string{"of type S", "type N"}},
		{"a boolean", []Item{with("FencingToken", Value{Type: "BOOL", Text: "true"}), good}, []string{"of type BOOL"}},
		{
			"a date",
			[]Item{with("ExpirationTime", text("2026-01-01")), good},
			[]string{"ExpirationTime", "2026-01-01", "since 1970"},
		},
		{"a negative time", []Item{lock("a", 1, -5), good}, []string{"-5", "since 1970"}},
		{"a time out of range", []Item{lock("a", 1, "1E+30"), good}, []string{"2255"}},
		{
			"a generator without a counter",
			[]Item{{"LockKey": text("FencingTokenGenerator")}},
			[]string{"no attribute TokenValue", "--counter-attribute"},
		},
		{"a string counter", []Item{generator(text("7"))}, []string{`item "FencingTokenGenerator"`, "of type S"}},
		{"no generator", []Item{lock("a", 1, past), nil}, []string{"item not found", "--generator"}},
	} {
		f, err := analyze(DefaultNames(), c.items...)
		if !errors.Is(err, ErrNotImportable) || f.MaxToken != 0 {
			t.Errorf("%s: got %+v, %v, want ErrNotImportable", c.name, f, err)
			continue
		}
		for _, want := range c.want {
			if !strings.Contains(err.Error(), want) {
				t.Errorf("%s: got %q, want it to contain %q", c.name, err, want)
			}
		}
	}
	var many []Item
	for i := range 40 {
		many = append(many, lock(fmt.Sprint("lock", i), -1, past))
	}
	_, err := analyze(DefaultNames(), append(many, good)...)
	if got := strings.Count(fmt.Sprint(err), "\n"); got != 10 || !strings.Contains(fmt.Sprint(err), "and 30 more") {
		t.Errorf("got %d lines, %v, want 10 errors and a count of the rest", got+1, err)
	}
}

// An empty table does not prove that no tokens were issued.
func TestEmptyTableWithoutCounterIsRejected(t *testing.T) {
	names := DefaultNames()
	names.Generator = ""
	if _, err := newAnalyzer(names, time.Now()).Findings(); !errors.Is(err, ErrNotImportable) {
		t.Errorf("got %v, want ErrBad", err)
	}
}

func TestCustomAttributeNames(t *testing.T) {
	names := Names{Key: "id", Session: "who", Expiry: "until", Token: "fence"}
	f, err := analyze(names, Item{"id": text("a"), "who": text("w"), "until": num(now.Unix() + 9), "fence": num(99)})
	if err != nil || f.MaxToken != 99 || f.Live != 1 || f.LiveList[0].Session != "w" {
		t.Errorf("got %+v, %v", f, err)
	}
}

func TestListsAreTruncatedButCountsAreExact(t *testing.T) {
	var items []Item
	for i := range 2 * MaxListed {
		items = append(items, lock(fmt.Sprint("@", i), i, now.Unix()+5))
	}
	f, err := analyze(DefaultNames(), append(items, generator(num(1)))...)
	if err != nil || f.Live != 2*MaxListed || len(f.LiveList) != MaxListed || f.Invalid != 2*MaxListed ||
		len(f.InvalidKeys) != MaxListed {
		t.Errorf("got %d live (%d listed), %d invalid (%d listed), %v", f.Live, len(f.LiveList), f.Invalid,
			len(f.InvalidKeys), err)
	}
}

func TestEpochAboveIsLowestSafeEpoch(t *testing.T) {
	const epoch = 1 << 32
	for token, want := range map[uint64]uint32{
		0: 1, 1: 1, epoch - Margin - 1: 1, epoch - Margin: 2, epoch - 1: 2, epoch: 2, 2*epoch - Margin - 1: 2,
		2*epoch - Margin:  3,
		1_790_000_000_500: 417, MaxToken: 1<<20 - 1,
	} {
		got := EpochAbove(token)
		if got != want || uint64(got)<<32 <= token+Margin || uint64(got-1)<<32 > token+Margin {
			t.Errorf("above %d: got epoch %d, want %d", token, got, want)
		}
	}
}
