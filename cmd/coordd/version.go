package main

import (
	"fmt"
	"io"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/version"
	leasetable "github.com/coordd/coordd/leases/table"
)

func newVersion() *cobra.Command {
	var out cli.Output
	cmd := &cobra.Command{
		Use:   "version",
		Short: "Show the version",
		Long:  `Shows the release, its commit and the newest log and snapshot formats it supports.`,
		Example: `  coordd version
  coordd version -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return out.Print(cmd.OutOrStdout(), newVersionView())
		},
	}
	out.Register(cmd)
	return cmd
}

type versionView struct {
	Release     string      `json:"release"`
	Commit      string      `json:"commit,omitempty"`
	Go          string      `json:"go"`
	Platform    string      `json:"platform"`
	MaxVersions formatsView `json:"max_versions"`
}

type formatsView struct {
	Op       uint32 `json:"op"`
	Snapshot uint32 `json:"snapshot"`
}

func newVersionView() versionView {
	return versionView{
		Release:     version.Release,
		Commit:      version.Commit(),
		Go:          runtime.Version(),
		Platform:    runtime.GOOS + "/" + runtime.GOARCH,
		MaxVersions: formatsView{Op: leasetable.OpVersion, Snapshot: leasetable.SnapshotVersion},
	}
}

func (v versionView) WriteText(w io.Writer) {
	cli.WriteFields(w,
		"coordd", v.Release,
		"commit", v.Commit,
		"built by", v.Go+" for "+v.Platform,
		"reads", fmt.Sprintf("ops up to version %d, snapshots up to version %d",
			v.MaxVersions.Op, v.MaxVersions.Snapshot))
}
