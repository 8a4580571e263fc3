package node

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
)

// floorKeeper saves the root register and the floors, and copies the floors of the other members. A
// member can then detect the loss of a write that only another member or an earlier process has seen.
type floorKeeper struct {
	*env
	dir    *directory.Directory
	local  *localMember
	driver *authorityDriver

	caughtUp chan struct{} // closed once every member was asked
}

// afterCatchUp returns a loop that starts once the node knows the other members' floors.
func (k *floorKeeper) afterCatchUp(loop func()) func() {
	return func() {
		if k.await(k.ctx) == nil {
			loop()
		}
	}
}

// cluster prefers the ID in the identity, because a member that refuses a restored root register has no other.
func (k *floorKeeper) cluster() leases.ID {
	root, _ := k.driver.root()
	return cmp.Or(k.local.identity().Cluster, root.Cluster)
}

// await waits until a node that has just started knows what it has missed.
func (k *floorKeeper) await(ctx context.Context) error {
	select {
	case <-k.caughtUp:
	case <-ctx.Done():
	}
	select { // if both have happened, the caller reports its own timeout
	case <-k.caughtUp:
		return nil
	default:
		return errs.Errorf(leases.ErrUnavailable, "%s is still starting", k.cfg.Name)
	}
}

func (k *floorKeeper) persistent() bool { return k.cfg.DataDir != "" && k.cfg.hooks.Storage == nil }

// load reads the file. An unusable one does not stop the node, because the other members have the same floors.
func (k *floorKeeper) load() {
	if !k.persistent() || k.driver == nil || k.cluster().IsZero() {
		return
	}
	path := filepath.Join(k.cfg.DataDir, registers.SnapshotFile)
	data, err := os.ReadFile(path)
	saved, invalid := registers.DecodeSnapshot(data)
	if root, _ := authority.DecodeRoot(saved.Root); root.Cluster == k.cluster() {
		k.driver.store.Raise(saved.Floors)
	} else if err = cmp.Or(err, invalid); err != nil && !errors.Is(err, fs.ErrNotExist) {
		k.log.Warn("ignoring a damaged file, which the other members will restore", "path", path, "err", err)
	}
}

// saveLoop saves a snapshot at every fifth check, after a change of the epoch, and when the node stops.
func (k *floorKeeper) saveLoop() {
	var saved []byte
	var epoch uint32
	for round, failed, stopped := 1, false, !k.persistent(); !stopped; round++ {
		k.pause(k.driver.durations().CheckInterval)
		stopped = k.ctx.Err() != nil
		root, known := k.driver.root()
		if !known || !stopped && round%5 != 0 && root.Epoch == epoch {
			continue
		}
		data := k.driver.store.Snapshot().Encode()
		if bytes.Equal(data, saved) {
			continue
		}
		err := identity.WriteFile(k.cfg.DataDir, registers.SnapshotFile, data)
		if err == nil {
			saved = data
			epoch = root.Epoch
		} else if !failed {
			k.log.Warn("failed to save a copy of the arbiter's root register", "err", err)
		}
		failed = err != nil
	}
}

// copyLoop keeps copying the other members' floors until the node stops.
func (k *floorKeeper) copyLoop() {
	_ = k.driver.waitUntil(k.ctx, func(m *authority.Machine, _ clock.Instant) bool { return m.Version() > 0 })
	for caughtUp := false; k.ctx.Err() == nil; k.pause(k.driver.durations().CheckInterval) {
		addresses := k.driver.peerAddresses()
		for _, m := range k.dir.Members() {
			addresses = append(addresses, m.Address)
		}
		slices.Sort(addresses)
		var pulls sync.WaitGroup
		for _, address := range slices.Compact(addresses) {
			if address != k.cfg.Advertise {
				pulls.Go(func() { k.pull(address) })
			}
		}
		pulls.Wait()
		if !caughtUp {
			k.driver.load() // the first read preceded these floors
			caughtUp = true
			close(k.caughtUp)
		}
	}
}

// pull merges a member's floors. The next round repeats a failed request.
func (k *floorKeeper) pull(address string) {
	ctx, cancel := context.WithTimeout(k.ctx, k.cfg.ElectionTimeout)
	defer cancel()
	if client, err := k.dir.Dial(address); err == nil {
		resp, _ := client.Floors(ctx, &peerv1.FloorsRequest{Cluster: idBytes(k.cluster())})
		k.driver.store.Raise(resp.GetFloors())
	}
}

// serve responds to another member's pull.
func (k *floorKeeper) serve(req *peerv1.FloorsRequest) *peerv1.FloorsResponse {
	if cluster, _ := parseID(req.GetCluster()); k.driver == nil || cluster != k.cluster() {
		return &peerv1.FloorsResponse{}
	}
	return &peerv1.FloorsResponse{Floors: k.driver.store.Snapshot().Floors}
}
