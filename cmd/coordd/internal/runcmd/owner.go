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

// owner describes this process to other clients.
func (j *job) owner() leases.Owner {
	owner := leases.Owner{Label: j.label, Site: j.site, PID: uint32(os.Getpid())}
	full := owner
	full.Label = cmp.Or(j.label, programName(j.argv), j.name)
	full.Host, _ = os.Hostname() // for display only
	if validateOwner(full) != nil {
		return owner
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
		if name := filepath.Base(arg); !launcher.MatchString(name) &&
			(pathErr == nil || statErr == nil && info.Mode().IsRegular()) {
			return name
		}
	}
	return ""
}

func validateOwner(o leases.Owner) error {
	return leases.AcquireRequest{Name: "any", Attempt: leases.NewID(), TTL: leases.DefaultTTL, Owner: o}.Validate()
}
