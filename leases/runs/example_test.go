package runs_test

import (
	"fmt"
	"log"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// The keys of a scheduled job are its times in UTC.
func ExampleParseSchedule() {
	schedule, err := runs.ParseSchedule("30 2 * * MON-FRI")
	if err != nil {
		log.Fatal(err)
	}

	at := time.Date(2026, time.December, 24, 12, 0, 0, 0, time.UTC) // a Thursday
	for range 2 {
		at = schedule.Next(at)
		fmt.Println(runs.ScheduledKey(at))
	}
	// Output:
	// 2026-12-25T02:30:00Z
	// 2026-12-28T02:30:00Z
}

func ExampleScheduledTime() {
	fmt.Println(runs.ScheduledTime("2026-12-25T02:30:00Z").Weekday())
	fmt.Println(runs.ScheduledTime("invoice-7").IsZero())
	// Output:
	// Friday
	// true
}
