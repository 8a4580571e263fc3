package supervisor

import (
	"os"
	"runtime"
	"slices"
	"strings"
	"unsafe"
)

// visibleCommand is the memory in which other processes read this one's arguments after "--".
var visibleCommand = detachCommand()

// detachCommand makes os.Args use copies of those arguments, before any code has kept a reference to them. On Linux,
// the runtime leaves them where the kernel has put them.
func detachCommand() (originals [][]byte) {
	dash := slices.Index(os.Args, "--")
	if dash < 0 || runtime.GOOS != "linux" {
		return nil
	}

	for i := dash + 1; i < len(os.Args); i++ {
		arg := os.Args[i]
		os.Args[i] = strings.Clone(arg)
		originals = append(originals, unsafe.Slice(unsafe.StringData(arg), len(arg)))
	}

	return originals
}

// HideCommand removes the arguments after "--" from what ps and pgrep show for this process, on Linux. Many scripts for
// cron exit with 0 if they find their own name there. It does not change os.Args.
func HideCommand() {
	for _, arg := range visibleCommand {
		clear(arg)
	}
}
