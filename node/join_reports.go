package node

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases/clock"
)

// joinReports tells the cluster about nodes that reach its arbiter but cannot join, as when the sites have never
// had a link. Heartbeats cannot do that, because no member knows those nodes' names.
//
// Such a node keeps adding itself to one register, which the owner of the root register keeps emptying. A report
// therefore ends with its node, and no clocks are compared. Only status uses the reports.
type joinReports struct {
	*env
	local  *localMember
	driver *authorityDriver

	mu       sync.Mutex            // guards received
	received map[string]joinReport // by name; at most MaxMembers
}

type joinReport struct {
	Address string `json:"address"`
	Site    string `json:"site"`
	State   string `json:"state"`

	expires clock.Instant
}

func (j *joinReports) interval() time.Duration { return j.driver.durations().BackgroundInterval }

// run sends or receives reports until the node stops.
func (j *joinReports) run() {
	for j.pause(j.interval()); j.ctx.Err() == nil; j.pause(j.interval()) {
		root, known := j.driver.root()
		switch g := j.local.raftGroup(); {
		case !known || g == nil || j.driver.err() != nil:
		case root.Owner.Node == j.cfg.Name:
			j.update(func(reports map[string]joinReport) { j.receive(root, reports) })
		case !root.Lists(j.cfg.Name) && !j.local.inConfiguration(g):
			j.update(j.send)
		}
	}
}

func (j *joinReports) send(reports map[string]joinReport) {
	if len(reports) < MaxMembers {
		state := fmt.Sprintf("%.300s", j.currentState())
		reports[j.cfg.Name] = joinReport{Address: j.cfg.Advertise, Site: j.cfg.Site, State: state}
	}
}

func (j *joinReports) receive(root authority.Root, reports map[string]joinReport) {
	j.mu.Lock()
	defer j.mu.Unlock()
	now := j.clock.Now()
	for name, r := range reports {
		if _, known := j.received[name]; known || len(j.received) < MaxMembers {
			r.expires = now.Add(4 * j.interval())
			j.received[name] = r
		}
	}

	maps.DeleteFunc(j.received, func(name string, r joinReport) bool {
		return r.expires.Before(now) || root.Lists(name)
	})

	clear(reports)
}

// update reads the register, and writes it if change adds or deletes a report. It leaves failures to the next turn.
func (j *joinReports) update(change func(map[string]joinReport)) {
	ctx, cancel := j.driver.callContext()
	defer cancel()
	const key = "joining"
	for range MaxMembers { // nodes that start together conflict in every turn
		reg, err := j.cfg.Arbiter.Load(ctx, key)
		if err != nil {
			return
		}
		var reports map[string]joinReport
		if json.Unmarshal(reg.Data, &reports) != nil || reports == nil {
			reports = map[string]joinReport{}
		}
		before := len(reports)
		change(reports)
		if len(reports) == before {
			return
		}
		data, _ := json.Marshal(reports) // it has only strings
		write := arbiter.Write{Nonce: arbiter.NewNonce(), Data: data, By: j.cfg.Name}
		if !errors.As(j.cfg.Arbiter.CompareAndSwap(ctx, key, reg.Version, write), new(*arbiter.ConflictError)) {
			return
		}
	}
}

// unjoined returns the nodes with a current report that are not among members, sorted by name.
func (j *joinReports) unjoined(members []Member) (nodes []Member) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(j.received)) {
		joined := slices.ContainsFunc(members, func(m Member) bool { return m.Name == name })
		if r := j.received[name]; !joined && j.clock.Now().Before(r.expires) {
			nodes = append(nodes, Member{Name: name, Address: r.Address, Site: r.Site, Note: r.State})
		}
	}
	return nodes
}
