package app

import (
	"fmt"
	"io"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/version"
)

func newVersion() *cobra.Command {
	var out cli.Output
	cmd := &cobra.Command{
		Use:   "version",
		Short: "Show the version",
		Long:  `Shows the release, its commit and the feature levels that it supports.`,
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

type VersionView struct {
	Release  string `json:"release"`
	Commit   string `json:"commit,omitempty"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
	MinLevel uint32 `json:"min_feature_level"`
	MaxLevel uint32 `json:"max_feature_level"`
}

func newVersionView() VersionView {
	return VersionView{
		Release:  version.Release,
		Commit:   version.Commit(),
		Go:       runtime.Version(),
		Platform: runtime.GOOS + "/" + runtime.GOARCH,
		MinLevel: version.MinLevel,
		MaxLevel: version.MaxLevel,
	}
}

func (v VersionView) WriteText(w io.Writer) {
	cli.WriteFields(w,
		"coordd", v.Release,
		"commit", v.Commit,
		"built by", v.Go+" for "+v.Platform,
		"supports", fmt.Sprintf("feature levels %d to %d", v.MinLevel, v.MaxLevel))
}
