package harness

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"time"
)

// Tick is the unit of /proc/stat.
const Tick = 10 * time.Millisecond

// Busy returns the total CPU time used since boot, or 0 if /proc/stat is not available.
func Busy() time.Duration {
	stat, _ := os.ReadFile("/proc/stat") // exists only on Linux
	return parseBusy(string(stat))
}

// parseBusy sums the first line of /proc/stat, except idle and iowait. The fields are cpu, user,
// nice, system, idle, iowait, irq, softirq and steal. The guest times after them are already
// included.
func parseBusy(stat string) (d time.Duration) {
	line, _, _ := strings.Cut(stat, "\n")
	for i, field := range strings.Fields(line) {
		if ticks, err := strconv.ParseInt(field, 10, 64); err == nil && i <= 8 && i != 4 && i != 5 {
			d += time.Duration(ticks) * Tick
		}
	}
	return d
}

// Machine identifies the code and the hardware of a run.
type Machine struct {
	Commit string `json:"commit"` // ends in "+" if there were uncommitted changes
	CPU    string `json:"cpu"`
	Cores  int    `json:"cores"`
	Memory string `json:"memory"`
	System string `json:"system"`
	Go     string `json:"go"`
}

// ThisMachine describes this machine and the working directory's commit.
func ThisMachine() Machine {
	m := Machine{
		Commit: commit(), CPU: cmp.Or(Field("/proc/cpuinfo", "model name"), "unknown"),
		Cores: runtime.NumCPU(), Memory: Field("/proc/meminfo", "MemTotal"),
		System: runtime.GOOS + "/" + runtime.GOARCH, Go: runtime.Version(),
	}
	if release, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		m.System += " " + strings.TrimSpace(string(release))
	}
	return m
}

func (m Machine) String() string {
	return fmt.Sprintf("commit %s; %d × %s, %s, %s, %s", m.Commit, m.Cores, m.CPU, m.Memory, m.System, m.Go)
}

// Field returns the value from the first "name : value" line of a file.
func Field(file, name string) string {
	content, _ := os.ReadFile(file) // exists only on Linux
	for line := range strings.Lines(string(content)) {
		if key, value, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(key) == name {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

func commit() string {
	head, err := exec.Command("git", "rev-parse", "--short", "HEAD").Output()
	if err != nil {
		return "unknown"
	}
	c := strings.TrimSpace(string(head))
	if changes, err := exec.Command("git", "status", "--porcelain").Output(); err != nil || len(changes) > 0 {
		c += "+"
	}
	return c
}
