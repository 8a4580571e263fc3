package runcmd

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/coordd/coordd/leases"
)

// launcher matches programs whose name says nothing about the job.
var launcher = regexp.MustCompile(
	`^((ba|da|a|k|z)?sh|python[0-9.]*|perl|ruby|node|php|java|env|nice|ionice|nohup|sudo|time|timeout)$`,
)

// owner describes this process to those who look at the lease's holder. Without --label, the label
// is the name of the program or script, or else that of the lease. If the cluster would reject the
// derived label or the host name, both are left out, because they are only for display.
func (j *job) owner() leases.Owner {
	minimal := leases.Owner{Label: j.label, Site: j.site, PID: uint32(os.Getpid())}

	full := minimal
	full.Label = cmp.Or(j.label, programName(j.argv), j.name)
	full.Host, _ = os.Hostname()
	if validateOwner(full) != nil {
		return minimal
	}
	return full
}

// programName returns the name of the program or script that argv runs, or "". It considers only
// existing files, because other arguments may be secret.
func programName(argv []string) string {
	if i := slices.Index(argv, "-c"); i >= 0 { // an inline script, whose arguments are data
		argv = argv[:min(i+2, len(argv))]
	}

	for _, arg := range argv {
		info, statErr := os.Stat(arg)
		_, pathErr := exec.LookPath(arg)
		isFile := statErr == nil && info.Mode().IsRegular()
		exists := isFile || pathErr == nil

		name := filepath.Base(arg)
		if exists && !launcher.MatchString(name) {
			return name
		}
	}
	return ""
}

// validateOwner checks o as the cluster would, as part of a request that is otherwise valid.
func validateOwner(o leases.Owner) error {
	return leases.AcquireRequest{Name: "any", Attempt: leases.NewID(), TTL: leases.DefaultTTL, Owner: o}.Validate()
}
