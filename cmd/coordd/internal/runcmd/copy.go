package runcmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/version"
)

// NewCopyTo returns the copy-to command. It exists because an init container may have no shell or cp
// with which to put this binary on a volume that the job's container shares.
func NewCopyTo() *cobra.Command {
	var out cli.Output
	return out.Register(&cobra.Command{
		Use:   "copy-to DIR",
		Short: "Copy this binary into a directory",
		Long: `Atomically copies this binary to DIR/coordd. Run it in an init container, so that
a job can use coordd run without having coordd in its image.`,
		Example: `  coordd copy-to /shared
  /shared/coordd run nightly -- ./backup.sh`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			view, err := copyTo(args[0])
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), view)
		},
		ValidArgsFunction: cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs),
	})
}

// CopiedView is the output of coordd copy-to.
type CopiedView struct {
	Path    string `json:"path"`
	Bytes   int64  `json:"bytes"`
	Release string `json:"release"`
}

func (v CopiedView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "copied coordd %s to %s (%d bytes)\n", v.Release, v.Path, v.Bytes)
}

// copyTo copies the running binary into an existing directory.
func copyTo(dir string) (CopiedView, error) {
	info, err := os.Stat(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return CopiedView{}, cli.Usagef("directory %s does not exist; create it or mount the volume", dir)
	}
	if err != nil {
		return CopiedView{}, fmt.Errorf("copy coordd: %w", err)
	}
	if !info.IsDir() {
		return CopiedView{}, cli.Usagef("%s is not a directory", dir)
	}

	self, err := os.Executable()
	if err != nil {
		return CopiedView{}, fmt.Errorf("cannot locate the coordd binary: %w", err)
	}

	view := CopiedView{Path: filepath.Join(dir, "coordd"), Release: version.Release}
	view.Bytes, err = copyProgram(self, view.Path)
	if err != nil {
		return CopiedView{}, fmt.Errorf("copy coordd: %w", err)
	}
	return view, nil
}

// copyProgram atomically replaces to with an executable copy of from.
func copyProgram(from, to string) (bytes int64, err error) {
	program, err := os.Open(from)
	if err != nil {
		return 0, err
	}
	defer program.Close()

	// Write a temporary file and rename it, so that nobody can execute a partial copy.
	tmp, err := os.CreateTemp(filepath.Dir(to), ".coordd-*")
	if err != nil {
		return 0, err
	}
	defer func() {
		if err != nil {
			tmp.Close()
			os.Remove(tmp.Name())
		}
	}()

	bytes, err = io.Copy(tmp, program)
	if err != nil {
		return 0, err
	}
	if err := cmp.Or(tmp.Chmod(0o755), tmp.Sync(), tmp.Close()); err != nil {
		return 0, err
	}
	if err := os.Rename(tmp.Name(), to); err != nil {
		return 0, err
	}
	return bytes, syncDir(filepath.Dir(to))
}

// syncDir makes a rename in dir durable.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
