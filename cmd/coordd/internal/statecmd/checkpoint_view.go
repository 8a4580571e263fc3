package statecmd

import (
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// CheckpointView is the output of the checkpoint commands.
type CheckpointView struct {
	Lease    string        `json:"lease"`
	Key      string        `json:"key"`
	Winner   *siblingView  `json:"winner"`
	Others   []siblingView `json:"others"`
	Complete bool          `json:"complete"`
	OneSite  bool          `json:"one_site,omitempty"` // a put was confirmed by only one site
	Context  string        `json:"context,omitempty"`

	WithoutArbiter bool `json:"without_arbiter,omitempty"` // see client.Checkpoint.WithoutArbiter
}

const arbiterWarning = "coordd: the arbiter does not respond, so a loss of saved state would go undetected"

type siblingView struct {
	Version string       `json:"version"`
	Token   tokens.Token `json:"token"`
	N       uint64       `json:"n"`
	Deleted bool         `json:"deleted,omitempty"`
	Bytes   int          `json:"bytes"`
	Data    []byte       `json:"data,omitempty"`
	Node    string       `json:"node,omitempty"`
	Site    string       `json:"site,omitempty"`
	At      *time.Time   `json:"at,omitempty"`
}

func viewCheckpoint(v checkpoints.View, complete bool) CheckpointView {
	view := CheckpointView{Lease: v.Key.Lease, Key: v.Key.Name, Others: []siblingView{}, Complete: complete}
	if !v.Context.IsEmpty() {
		view.Context = v.Context.String()
	}
	if v.Winner != nil {
		view.Winner = new(viewSibling(*v.Winner))
	}
	for _, o := range v.Others {
		view.Others = append(view.Others, viewSibling(o))
	}
	return view
}

func viewSibling(v checkpoints.Version) siblingView {
	view := siblingView{
		Version: v.Dot.String(), Token: v.Value.Token, N: v.Value.N, Deleted: v.Value.Deleted,
		Bytes: len(v.Value.Data), Data: v.Value.Data,
		Node: v.Value.Node, Site: v.Value.Site,
	}
	if v.Value.At != 0 { // zero for a version that this process has just written
		view.At = cli.OptionalTime(time.UnixMilli(v.Value.At))
	}
	return view
}

// viewWithoutData returns a view that omits the values. If bytes is not negative, it is the size of the winner.
func viewWithoutData(c checkpoints.View, bytes int) CheckpointView {
	v := viewCheckpoint(c, false)
	v.Context = ""
	if v.Winner != nil {
		v.Winner.Data = nil
		if bytes >= 0 {
			v.Winner.Bytes = bytes
		}
	}
	for i := range v.Others {
		v.Others[i].Data = nil
	}
	return v
}

func (v siblingView) text() string {
	what := strconv.Itoa(v.Bytes) + " bytes"
	if v.Deleted {
		what = "deleted"
	}

	where := ""
	if v.Node != "" {
		where = " at " + cli.Printable(v.Node)
	}
	if v.Site != "" {
		where += " (" + cli.Printable(v.Site) + ")"
	}

	when := ""
	if v.At != nil {
		when = ", " + v.At.Format(time.DateTime)
	}
	return fmt.Sprintf("%s with token %v%s%s, version %s", what, v.Token, where, when, v.Version)
}

func (v CheckpointView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "checkpoint %s of lease %s: ", cli.ShellQuote(v.Key), cli.ShellQuote(v.Lease))
	if v.Winner == nil {
		fmt.Fprintln(w, "not found")
	} else {
		fmt.Fprintln(w, v.Winner.text())
	}
	for _, o := range v.Others {
		fmt.Fprintf(w, "  in conflict: %s\n", o.text())
	}
}

type checkpointsView struct {
	Checkpoints []CheckpointView `json:"checkpoints"`
}

func (v checkpointsView) WriteText(w io.Writer) {
	if len(v.Checkpoints) == 0 {
		fmt.Fprintln(w, "no checkpoints")
		return
	}

	cli.WriteTable(w, "LEASE\tKEY\tTOKEN\tBYTES\tSAVED AT\tMEMBER\tCONFLICTS", v.Checkpoints,
		func(c CheckpointView) []string {
			row := []string{c.Lease, c.Key, "", "", "", "", strconv.Itoa(len(c.Others))}
			if c.Winner != nil {
				row[2], row[3], row[5] = c.Winner.Token.String(), strconv.Itoa(c.Winner.Bytes), c.Winner.Node
				if c.Winner.Deleted {
					row[3] = "deleted"
				}
				if c.Winner.At != nil {
					row[4] = c.Winner.At.Format(time.DateTime)
				}
			}
			return row
		})
}
