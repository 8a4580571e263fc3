package node

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/floors"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

const (
	floorsFile  = "floors" // in the data directory: a CRC-32, then the encoded floors
	floorsBatch = 4096     // floors in one response
	// floorsWriteRate limits the bytes per second that saving writes. The root register's floor always rises.
	floorsWriteRate = 32 << 10
)

// floorKeeper saves the floors of the arbiter's registers, and copies those of the other members. A
// member can then detect the loss of a write that only another member or an earlier process has seen.
type floorKeeper struct {
	*env
	dir    *directory.Directory
	local  *localMember
	driver *authorityDriver

	table    floors.Table
	tableID  uint64        // tells other members that the sequence numbers have started again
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

// cluster returns the ID in the root register.
func (k *floorKeeper) cluster() leases.ID {
	root, _ := k.driver.root()
	return root.Cluster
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
	if !k.persistent() {
		return
	}
	path := filepath.Join(k.cfg.DataDir, floorsFile)
	data, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil || len(data) < 4 || binary.BigEndian.Uint32(data) != crc32.ChecksumIEEE(data[4:]):
		k.log.Warn("ignoring a damaged file, which the other members will restore", "path", path, "err", err)
	default:
		k.table.Merge(data[4:])
	}
}

// saveLoop saves the floors once per authority lease, or less often if they are many, and when the node stops.
func (k *floorKeeper) saveLoop() {
	var saved uint64
	var size int
	for failed, stopped := false, !k.persistent(); !stopped; {
		k.pause(max(k.driver.lease(), time.Duration(size/floorsWriteRate)*time.Second))
		stopped = k.ctx.Err() != nil
		data, last := k.table.Since(0, 0)
		if size = len(data); last == saved {
			continue
		}
		data = append(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(data)), data...)
		err := identity.WriteFile(k.cfg.DataDir, floorsFile, data)
		if err == nil {
			saved = last
		} else if !failed {
			k.log.Warn("failed to save the versions of the arbiter's registers", "err", err)
		}
		failed = err != nil
	}
}

// copyLoop copies the other members' floors five times per authority lease, until the node stops.
func (k *floorKeeper) copyLoop() {
	_ = k.driver.waitUntil(k.ctx, func(m *authority.Machine, _ clock.Instant) bool {
		_, version, _ := m.Root()
		return version > 0
	})
	caughtUp := sync.OnceFunc(func() { close(k.caughtUp) })
	var cursors map[string]*floorCursor // by address
	for ; k.ctx.Err() == nil; k.pause(k.driver.lease() / 5) {
		cursors = k.pullAll(cursors)
		caughtUp()
	}
}

// floorCursor is the last change that was copied from a member's table.
type floorCursor struct{ tableID, last uint64 }

// pullAll asks every member for its changes. It returns the cursors of the current members.
func (k *floorKeeper) pullAll(old map[string]*floorCursor) map[string]*floorCursor {
	addresses := k.driver.peerAddresses()
	for _, m := range k.dir.Members() {
		addresses = append(addresses, m.Address)
	}
	cursors := map[string]*floorCursor{}
	var pulls sync.WaitGroup
	for _, address := range addresses {
		if cursors[address] != nil || address == k.cfg.Advertise {
			continue
		}
		cursor := cmp.Or(old[address], new(floorCursor))
		cursors[address] = cursor
		pulls.Go(func() { k.pull(address, cursor) })
	}
	pulls.Wait()
	return cursors
}

// pull merges a member's changes after the cursor, and advances it. The next round repeats a failed request.
func (k *floorKeeper) pull(address string, cursor *floorCursor) {
	client, err := k.dir.Dial(address)
	for more := 2 * floors.Limit / floorsBatch; err == nil && more > 0; more-- {
		ctx, cancel := context.WithTimeout(k.ctx, k.cfg.ElectionTimeout)
		resp, err := client.Floors(ctx, &peerv1.FloorsRequest{
			Cluster: idBytes(k.cluster()), TableId: cursor.tableID, After: cursor.last,
		})
		if cancel(); err != nil {
			return
		}
		k.table.Merge(resp.GetFloors())
		*cursor = floorCursor{resp.GetTableId(), resp.GetLast()}
		if len(resp.GetFloors()) < floorsBatch*floors.EntrySize {
			return
		}
	}
}

// serve responds to another member's pull.
func (k *floorKeeper) serve(req *peerv1.FloorsRequest) *peerv1.FloorsResponse {
	// The identity comes first, because a member that refuses a restored root register has none.
	if cluster, _ := parseID(req.GetCluster()); cluster != cmp.Or(k.local.identity().Cluster, k.cluster()) {
		return &peerv1.FloorsResponse{}
	}
	var after uint64
	if req.GetTableId() == k.tableID {
		after = req.GetAfter()
	}
	data, last := k.table.Since(after, floorsBatch)
	return &peerv1.FloorsResponse{TableId: k.tableID, Last: last, Floors: data}
}
