package statecmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// The sources of events.
const (
	fromJournal     = "journal"
	fromLeases      = "lease"
	fromCheckpoints = "checkpoint"
)

// EventView is one line of coordd events.
type EventView struct {
	Source     string               `json:"source"`
	Kind       string               `json:"kind"`
	ID         string               `json:"id,omitempty"`
	At         *time.Time           `json:"at,omitempty"`
	Node       string               `json:"node,omitempty"`
	Site       string               `json:"site,omitempty"`
	Entry      json.RawMessage      `json:"entry,omitempty"` // the journal entry as published
	Change     *leasecmd.ChangeView `json:"change,omitempty"`
	Conflict   *CheckpointView      `json:"conflict,omitempty"`
	Missed     uint64               `json:"missed,omitempty"`
	Concurrent []rangeView          `json:"concurrent,omitempty"`

	message *topics.Message // nil unless the event is a journal message
	epoch   uint32          // of an authority change or grant, or the lowest possible one of a lease change
	mode    string          // of an authority change
}

// rangeView is a range of versions, or of one publisher's messages.
type rangeView struct {
	Node string `json:"node"`
	Site string `json:"site"`
	From string `json:"from"`
	To   string `json:"to"`
}

func viewEntry(e topics.Event) EventView {
	m := e.Message
	if m == nil {
		return EventView{Source: fromJournal, Kind: "missed", Missed: e.Missed.Count()}
	}

	v := EventView{
		Source: fromJournal, Kind: "unreadable", ID: m.Dot.String(), At: cli.OptionalTime(time.UnixMilli(m.At)),
		Node: m.Node, Site: m.Site, message: m,
	}

	var entry node.Event
	if json.Unmarshal(m.Payload, &entry) == nil {
		v.Kind = entry.Kind
		v.Entry = m.Payload
		v.epoch = entry.Epoch
		v.mode = entry.Mode
	}
	return v
}

// viewLease returns the event for a change that happened in epoch or later.
func viewLease(c leases.Change, epoch uint32) EventView {
	change := leasecmd.ViewChange(c, leases.Position{})
	change.At = ""
	v := EventView{Source: fromLeases, Kind: change.Kind, ID: strconv.FormatUint(c.Revision, 10), Change: &change}
	v.epoch = max(epoch, c.Token.Epoch(), c.Next.Epoch())
	if c.Kind == leases.ChangeGranted || c.Kind == leases.ChangeTransferred {
		v.At = change.AcquiredAt
	}
	return v
}

// viewConflict returns a conflict event, dated by its newest version. If bytes is not negative, it
// is the size of the winner.
func viewConflict(c checkpoints.View, bytes int) EventView {
	shown := viewWithoutData(c, bytes)
	v := EventView{Source: fromCheckpoints, Kind: "conflict", Conflict: &shown}
	all := shown.Others
	if w := shown.Winner; w != nil {
		v.ID = w.Version
		v.Node = w.Node
		v.Site = w.Site
		all = append([]siblingView{*w}, all...)
	}

	for _, o := range all {
		if o.At != nil && (v.At == nil || o.At.After(*v.At)) {
			v.At = o.At
		}
	}
	return v
}

// remoteSiblings returns the conflicting versions from sites other than the winner's. Siblings are
// concurrent by definition.
func (v EventView) remoteSiblings() (all []rangeView) {
	for _, o := range v.Conflict.Others {
		if o.Site != v.Site {
			all = append(all, rangeView{Node: o.Node, Site: o.Site, From: o.Version, To: o.Version})
		}
	}
	return all
}

func (v EventView) WriteText(w io.Writer) {
	at := "-"
	where := "Raft log"
	if v.At != nil {
		at = v.At.Format("2006-01-02T15:04:05.000Z")
	}
	if v.Source != fromLeases {
		where = cmp.Or(v.Node, "-")
	}
	if v.Site != "" {
		where += " (" + v.Site + ")"
	}

	id := ""
	if v.message != nil {
		id = "  [" + shortID(v.ID) + "]"
	}

	fmt.Fprintf(w, "%-24s  %-16s  %s%s\n", at, cli.Printable(where), v.describe(), id)
	for _, r := range v.Concurrent {
		to := ""
		if r.To != r.From {
			to = " to " + shortID(r.To)
		}
		fmt.Fprintf(w, "%24s  %-16s  concurrent with %s%s of %s (%s)\n",
			"", "", shortID(r.From), to, cli.Printable(r.Node), cli.Printable(r.Site))
	}
}

// shortID abbreviates a dot for display.
func shortID(id string) string {
	if len(id) < 33 { // 32 hex digits and a colon
		return id
	}
	return id[:6] + id[32:]
}

func (v EventView) describe() string {
	switch {
	case v.Conflict != nil:
		return v.Conflict.conflict()
	case v.Change != nil:
		return v.Change.Text()
	case v.Missed > 0:
		return fmt.Sprintf("%d journal entries were discarded", v.Missed)
	}

	var n node.Event
	if json.Unmarshal(v.Entry, &n) != nil {
		return "unreadable journal entry"
	}

	switch n.Kind {
	case node.EventAuthority:
		return fmt.Sprintf("mode %s in epoch %d: %s by %s", cli.Printable(n.Mode), n.Epoch, cli.Printable(n.Reason),
			cli.Printable(n.By))
	case node.EventFailing:
		return cli.Printable(n.Reason)
	case node.EventJob:
		c := n.Control
		text := fmt.Sprintf("job %s %s by %s from %s", c.Action, cmp.Or(c.Job, "(all jobs)"),
			cmp.Or(c.Subject, "anonymous"), c.Remote)
		if c.Failed {
			text += " (outcome unknown)"
		}
		return cli.Printable(strings.TrimSuffix(text+": "+c.Detail, ": "))
	case node.EventStale:
		if n.Known == 0 {
			return fmt.Sprintf("rejected checkpoint %s of %s: token %d was never issued",
				cli.ShellQuote(n.Key), cli.ShellQuote(n.Lease), n.Token)
		}
		return fmt.Sprintf("rejected stale checkpoint %s of %s: token %d, newest %d",
			cli.ShellQuote(n.Key), cli.ShellQuote(n.Lease), n.Token, n.Known)
	case node.EventGrant:
		if n.More > 0 {
			return fmt.Sprintf("granted %d more leases in fallback mode", n.More)
		}
		return fmt.Sprintf("granted %s in fallback mode: token %v, %v",
			cli.ShellQuote(n.Lease), tokens.Token(n.Token), n.Owner)
	}
	return cli.Printable(string(v.Entry))
}

// conflict describes the winner and its siblings.
func (v CheckpointView) conflict() string {
	s := fmt.Sprintf("checkpoint %s of %s is in conflict: ", cli.ShellQuote(v.Key), cli.ShellQuote(v.Lease))
	if v.Winner != nil {
		s += v.Winner.text()
	}
	for _, o := range v.Others {
		s += "; wins over " + o.text()
	}
	return s
}
