package admincmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	leasetable "github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

const maxConcurrentReads = 16

func newArbiterShow() *cobra.Command {
	var (
		store flagset.Arbiter
		all   bool
		out   cli.Output
	)

	cmd := &cobra.Command{
		Use:   "show",
		Short: "Show a cluster's registers",
		Long: `Reads a cluster's root register and its non-empty shards directly from the
arbiter. It changes nothing, and works while all members are down.`,
		Example: `  coordd arbiter show --arbiter 'dynamodb://coordd?region=eu-central-1'
  coordd arbiter show --config /etc/coordd/coordd.yaml --leases
  coordd arbiter show -o json | jq .root.mode`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			table, err := store.Open(cmd.Context(), nil)
			if err != nil {
				return err
			}
			defer storeurl.Close(table)
			view, err := inspect(cmd.Context(), table, all)
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), view)
		},
	}

	store.Register(cmd.Flags())
	cmd.Flags().BoolVar(&all, "leases", false, "show each lease in the shards")
	return out.Register(cmd)
}

// RegistersView is the output of arbiter show.
type RegistersView struct {
	Version arbiter.Version `json:"version"`
	Root    *authority.Root `json:"root"`
	Shards  []shardView     `json:"shards"`
}

type shardView struct {
	Shard   uint32          `json:"shard"`
	Version arbiter.Version `json:"version"`
	Epoch   uint32          `json:"epoch"`
	State   string          `json:"state"`
	Leases  int             `json:"leases"`
	Bytes   uint32          `json:"bytes"`
	Held    []heldView      `json:"held,omitempty"`
}

type heldView struct {
	Name   string       `json:"name"`
	Token  tokens.Token `json:"token"`
	Owner  leases.Owner `json:"owner"`
	TTLMS  int64        `json:"ttl_ms"`
	Broken bool         `json:"broken,omitempty"`
	Stamp  uint64       `json:"stamp"`
}

// inspect reads the registers. If all is set, it includes each lease.
func inspect(ctx context.Context, store arbiter.Store, all bool) (RegistersView, error) {
	view := RegistersView{Shards: []shardView{}}
	reg, err := store.Load(ctx, authority.RootKey)
	if err != nil {
		return view, err
	}
	if reg.Version == 0 {
		return view, &arbiter.DamagedError{Key: authority.RootKey, Problem: "is missing"}
	}

	root, err := authority.DecodeRoot(reg.Data)
	if err != nil {
		return view, decodeError(authority.RootKey, reg, err)
	}

	view.Version = reg.Version
	view.Root = &root
	shards := make([]shardView, root.Params.Shards.Count)
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(maxConcurrentReads)
	for i := range shards {
		reads.Go(func() (err error) {
			shards[i], err = inspectShard(ctx, store, root, uint32(i), all)
			return err
		})
	}
	if err := reads.Wait(); err != nil {
		return view, err
	}

	view.Shards = slices.DeleteFunc(shards, func(s shardView) bool { return s.Leases == 0 })
	return view, nil
}

func inspectShard(
	ctx context.Context, store arbiter.Store, root authority.Root, shard uint32, all bool,
) (shardView, error) {
	key := authority.ShardKey(shard)
	reg, err := store.Load(ctx, key)
	if err != nil {
		return shardView{}, err
	}

	content, err := leasetable.DecodeShard(reg.Data)
	if err != nil {
		return shardView{}, decodeError(key, reg, err)
	}

	view := shardView{
		Shard: shard, Version: reg.Version, Epoch: content.Epoch, State: shardState(content, root),
		Leases: len(content.Leases),
	}

	for _, fill := range leasetable.OpenShard(rules.Set{}, content, shard, root.Params.Shards, 0).Fill() {
		view.Bytes = fill
	}
	if !all {
		return view, nil
	}

	for _, l := range content.Leases {
		view.Held = append(view.Held, heldView{l.Name, l.Token, l.Owner, l.TTL.Milliseconds(), l.Broken, l.Stamp})
	}
	return view, nil
}

func decodeError(key string, reg arbiter.Register, err error) error {
	return cli.Exit(cli.ExitBadData, fmt.Errorf("cannot decode register %s (version %d): %w", key, reg.Version, err))
}

func shardState(s leasetable.Shard, root authority.Root) string {
	switch {
	case s.Epoch <= root.RaftEpoch:
		return "obsolete"
	case s.Closed:
		return "closed"
	}
	return "open"
}

func (v RegistersView) WriteText(w io.Writer) {
	if !v.Root.Claimed() {
		fmt.Fprintln(w, "The arbiter is initialized, and no member has started a cluster in it yet.")
		return
	}

	v.writeRoot(w)
	writeSection(w, "MEMBER\tADDRESS\tSERVER ID", v.Root.Members, func(m authority.Member) []string {
		return []string{m.Name, m.Address, m.ServerID}
	})
	if len(v.Root.History) > 0 {
		fmt.Fprintln(w)
		writeChanges(w, v.Root.History)
	}

	fmt.Fprintln(w)
	v.writeShards(w)
}

func (v RegistersView) writeRoot(w io.Writer) {
	r := v.Root
	epoch := strconv.FormatUint(uint64(r.Epoch), 10)
	if r.RaftEpoch < r.Epoch {
		epoch += fmt.Sprintf(" (last Raft epoch %d)", r.RaftEpoch)
	}

	grace := "ended"
	if !r.GraceDone {
		grace = fmt.Sprintf("ends %v after the takeover", r.Grace())
	}
	if r.Mode == authority.Raft {
		grace = ""
	}

	cli.WriteFields(w,
		"cluster", r.Cluster.String(),
		"root register", fmt.Sprintf("version %d, last written by %s",
			v.Version, formatOwner(r.Owner.Node, r.Owner.Term)),
		"mode", string(r.Mode)+pinnedSuffix(r.Pinned),
		"epoch", epoch,
		"group", r.Group.String(),
		"grace period", grace,
		"candidates", orNone(strings.Join(r.Candidates, ", ")),
		"TTL ceiling", fmt.Sprintf("%v (minimum %v)", r.Ceiling(), r.Params.MinGrace()),
		"authority lease", fmt.Sprintf("%v (maximum clock drift %g%%)", r.Params.Lease(), r.Params.MaxClockDrift*100),
		"shards", fmt.Sprintf("%d of %d bytes each, hash %s", r.Params.Shards.Count, r.Params.Shards.Bytes,
			r.Params.Hash))
}

func (v RegistersView) writeShards(w io.Writer) {
	if len(v.Shards) == 0 {
		fmt.Fprintln(w, "no shard holds a lease")
		return
	}

	cli.WriteTable(w, "SHARD\tEPOCH\tSTATE\tLEASES\tBYTES\tVERSION", v.Shards, func(s shardView) []string {
		usage := formatUsage(s.Bytes, v.Root.Params.Shards.Bytes)
		return []string{
			fmt.Sprint(s.Shard), fmt.Sprint(s.Epoch), s.State, fmt.Sprint(s.Leases), usage,
			fmt.Sprint(uint64(s.Version)),
		}
	})

	var held []heldView
	for _, s := range v.Shards {
		held = append(held, s.Held...)
	}

	writeSection(w, "LEASE\tTOKEN\tHELD BY\tTTL", held, func(l heldView) []string {
		ttl := (time.Duration(l.TTLMS) * time.Millisecond).String()
		if l.Broken {
			ttl += ", broken"
		}
		return []string{l.Name, l.Token.String(), l.Owner.String(), ttl}
	})
}
