package admincmd

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/locktable"
)

// ImportedView is the output of import dynamodb-locks.
type ImportedView struct {
	Table            string           `json:"table"`
	DryRun           bool             `json:"dry_run"`
	Locks            int              `json:"locks"`
	MaxToken         uint64           `json:"max_token,string"`
	MaxTokenKey      string           `json:"max_token_key"`
	Counter          uint64           `json:"counter,string"`
	IssuedDuringScan uint64           `json:"issued_during_scan"`
	Units            []string         `json:"units"`
	Live             int              `json:"live"`
	LiveLocks        []lockView       `json:"live_locks"`
	Invalid          int              `json:"invalid"`
	InvalidKeys      []invalidKeyView `json:"invalid_keys"`
	RequiredEpoch    uint32           `json:"required_epoch"`
	Cluster          *RaisedView      `json:"cluster,omitempty"`
	Raised           bool             `json:"raised"`
}

// lockView is a held lock.
type lockView struct {
	Key     string     `json:"key"`
	Session string     `json:"session"`
	Token   uint64     `json:"token,string"`
	Until   *time.Time `json:"until,omitempty"`
}

// invalidKeyView is a key that is not a valid lease name.
type invalidKeyView struct {
	Key    string `json:"key"`
	Reason string `json:"reason"`
}

func (v *ImportedView) fill(i *lockImport, f locktable.Findings) {
	v.Table = i.table.Table
	v.DryRun = i.dryRun
	v.Locks = f.Locks
	v.MaxToken = f.MaxToken
	v.MaxTokenKey = f.MaxTokenKey
	v.Counter = f.Counter
	v.IssuedDuringScan = f.IssuedDuringScan
	v.Units = []string{}
	for _, u := range f.Units {
		v.Units = append(v.Units, u.String())
	}

	v.Live = f.Live
	v.LiveLocks = []lockView{}
	for _, l := range f.LiveList {
		v.LiveLocks = append(v.LiveLocks, lockView{l.Key, l.Session, l.Token, cli.OptionalTime(l.Expiry)})
	}

	v.Invalid = f.Invalid
	v.InvalidKeys = []invalidKeyView{}
	for _, u := range f.InvalidKeys {
		v.InvalidKeys = append(v.InvalidKeys, invalidKeyView{u.Key, u.Err.Error()})
	}

	v.RequiredEpoch = locktable.EpochAbove(f.MaxToken)
}

func (v ImportedView) WriteText(w io.Writer) {
	highest := strconv.FormatUint(v.MaxToken, 10)
	if v.MaxTokenKey != "" {
		highest += ", in " + v.MaxTokenKey
	}

	issued := ""
	if v.IssuedDuringScan > 0 {
		issued = fmt.Sprintf("%d tokens during the scan", v.IssuedDuringScan)
	}

	cli.WriteFields(w,
		"table", v.Table,
		"locks", fmt.Sprintf("%d (%d held)", v.Locks, v.Live),
		"time unit", strings.Join(v.Units, " and "),
		"highest token", highest,
		"issued", issued,
		"needs", fmt.Sprintf("epoch %d", v.RequiredEpoch))

	writeSection(w, "HELD LOCK\tBY\tTOKEN\tUNTIL", v.LiveLocks, func(l lockView) []string {
		until := "forever"
		if l.Until != nil {
			until = l.Until.Format(time.RFC3339)
		}
		return []string{l.Key, l.Session, strconv.FormatUint(l.Token, 10), until}
	})

	writeSection(w, "INVALID LEASE NAME\tREASON", v.InvalidKeys, func(k invalidKeyView) []string {
		return []string{k.Key, k.Reason}
	})

	fmt.Fprintf(w, "\n%s\n", v.outcome())
	if v.IssuedDuringScan > 0 {
		fmt.Fprintln(w, "old workers are still running; stop them and run this again")
	}
}

// outcome describes what was done, or the next step.
func (v *ImportedView) outcome() string {
	switch {
	case v.Raised:
		return fmt.Sprintf("epoch raised to %d (was %d); the next token is at least %v",
			v.Cluster.Epoch, v.Cluster.Before, v.Cluster.Next)
	case v.Live > 0:
		return "epoch unchanged because locks are held"
	case v.alreadyAbove():
		return fmt.Sprintf("nothing to do: the epoch is already %d; the next token is at least %v",
			v.Cluster.Epoch, v.Cluster.Next)
	case v.Cluster == nil:
		return fmt.Sprintf("if the cluster's epoch is below %d, run coordd authority raise-epoch --to %d",
			v.RequiredEpoch, v.RequiredEpoch)
	}
	return fmt.Sprintf("would raise the epoch to %d (now %d)", v.RequiredEpoch, v.Cluster.Epoch)
}
