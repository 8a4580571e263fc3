package runcmd

import (
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/crontab"
)

// convertView is the output of --convert.
type convertView struct {
	Crontab string `json:"crontab"`
}

func (v convertView) WriteText(w io.Writer) { fmt.Fprint(w, v.Crontab) }

// convert implements coordd cron --convert. It prints an ordinary crontab in the form that --file
// needs, with a name above each job and notes on what the user has to decide. The file is unchanged.
func (f *cronFile) convert(cmd *cobra.Command) error {
	text, err := f.read()
	if err != nil {
		return err
	}
	if len(text) == 0 { // as when crontab -l has failed
		return cli.Usagef("--file %s is empty; give a crontab, and send the output to another file", f.path)
	}

	converted := crontab.Convert(string(text), hostZone())
	return f.output.Print(cmd.OutOrStdout(), convertView{Crontab: converted})
}

// hostZone returns the name of the zone that cron uses, or a placeholder. This process's TZ does not affect cron.
func hostZone() string {
	target, _ := os.Readlink("/etc/localtime")
	if _, name, ok := strings.Cut(target, "zoneinfo/"); ok {
		return name
	}
	return "AREA/CITY"
}
