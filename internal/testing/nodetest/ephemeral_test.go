package nodetest

import (
	"context"
	"errors"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

func TestEphemeralDeploysKeepService(t *testing.T) {
	large(t)
	t.Parallel()

	deploys := map[string]func(d *deployment){
		"rolling": func(d *deployment) {
			for range 4 {
				d.wantWithin("a start", d.add(1), 4*time.Second)
				d.wantWithin("a stop", d.stop(d.replicas[0]), 4*time.Second)
			}
		},
		"blue-green": func(d *deployment) {
			for range 2 {
				d.add(3)
				d.wantWithin("a stop", d.stop(d.replicas[:3]...), 6*time.Second)
			}
		},
		"scale": func(d *deployment) {
			d.add(7)
			d.wantWithin("a stop", d.stop(d.replicas[:8]...), 8*time.Second) // all voters
			d.stop(d.leader())
		},
	}

	for name, deploy := range deploys {
		for _, sites := range [][]string{{""}, {"a", "b"}} {
			t.Run(name+"/"+strings.Join(sites, "+"), func(t *testing.T) {
				if name == "scale" {
					race.SkipSlow(t)
				}

				explore(t, deployed(ephemeralConfig(sites...), 3, func(d *deployment) {
					deploy(d)

					if root := d.Root(); root.Epoch != 1 || len(root.Members) != len(d.replicas) {
						d.Violationf("want epoch 1 and only the running members, got %+v", root)
					}
					d.wantService(time.Second)
				}))
			})
		}
	}
}

// lostState reports whether a restore has reported the loss of all copies.
func (d *deployment) lostState() bool {
	return slices.ContainsFunc(d.failed(), func(err error) bool { return errors.Is(err, checkpoints.ErrStateLost) })
}

func TestEphemeralMembersServeAtOnceAfterAllHaveLeft(t *testing.T) {
	explore(t, deployed(ephemeralConfig(""), 3, func(d *deployment) {
		d.waitForSave()

		remote := d.Client("remote", ClientConfig{Nodes: []int{0, 3, 4}})
		held, err := remote.Acquire(context.Background(), "remote")
		if err != nil {
			d.t.Fatal(err)
		}

		for _, count := range []int{1, 2} { // the second time, the cluster is still in fallback mode
			d.wantWithin("the stop", d.stop(d.replicas...), 5*time.Second)
			if members := d.Root().Members; len(members) > 0 {
				d.Violationf("members are left: %+v", members)
			}

			d.wantWithin("the start", d.add(count), 3*time.Second)
		}

		d.waitSettled()
		d.eventually("a restore reports lost state", d.lostState)

		time.Sleep(20 * time.Second)
		d.expect("the remote client's lease", context.Cause(held.Context()), nil)
	}))
}

func TestEphemeralMemberServesAfterAllHaveCrashed(t *testing.T) {
	large(t)

	explore(t, deployed(ephemeralConfig(""), 3, func(d *deployment) {
		d.waitForSave()
		d.kill(d.replicas...)

		d.wantWithin("the start", d.add(1), 65*time.Second)
		d.waitSettled()
		d.eventually("a restore reports lost state", d.lostState)
	}))
}

func TestOnlyEphemeralMemberIsReplacedSoonAfterACrash(t *testing.T) {
	large(t)

	cfg := ephemeralConfig("")
	cfg.Arbiter.MinGracePeriod = leases.DefaultTTL // as coordd init sets it

	explore(t, deployed(cfg, 1, func(d *deployment) {
		d.kill(d.replicas...)

		d.wantWithin("the start", d.add(1), 30*time.Second)
		d.waitSettled()
	}))
}

func TestEphemeralReplacementsReuseRegisters(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	explore(t, deployed(ephemeralConfig(""), 3, func(d *deployment) {
		for range 5 {
			d.kill(d.leader())
			d.wantWithin("the start", d.add(1), 8*time.Second) // the removal takes longer
			d.waitSettled()
		}
		d.wantService(10*time.Second, peers.ErrUnconfirmed)

		keys, err := d.arbiter.Keys(context.Background())
		d.expect("listing the keys", err, nil)

		own := regexp.MustCompile(`(heartbeat|scratch)/[^/]*$`)
		keys = slices.DeleteFunc(keys, func(key string) bool { return !own.MatchString(key) })

		reused := regexp.MustCompile(`/slot-[0-4]$`)
		if len(keys) == 0 || slices.ContainsFunc(keys, func(key string) bool { return !reused.MatchString(key) }) {
			d.Violationf("with at most four members at a time: got the registers %v", keys)
		}
	}))
}

func TestEphemeralClusterSurvivesItsLargerSite(t *testing.T) {
	large(t)

	explore(t, deployed(ephemeralConfig("a", "a", "a", "b", "b"), 5, func(d *deployment) {
		d.kill(d.at("a")...)
		d.wantService(10*time.Second, peers.ErrUnconfirmed)
	}))
}

// The leader learns of a start or a stop sooner than of a crash.
func TestEphemeralMembersComeAndGoRightAfterACrash(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()

	crashAndStop := func(d *deployment, leaving *replica, crashed ...*replica) {
		leaving.cancel()
		<-leaving.done

		d.kill(crashed...)
		d.stop(leaving)
	}

	for name, tc := range map[string]struct {
		sites []string // one for each replica
		run   func(d *deployment)
	}{
		"restart": {[]string{"", ""}, func(d *deployment) {
			d.kill(d.replicas[1])
			d.start(1)
		}},
		"stop": {[]string{"", "", ""}, func(d *deployment) {
			crashAndStop(d, d.replicas[1], d.replicas[2])
		}},
		"stop after a site loss": {[]string{"a", "b", "a", "b"}, func(d *deployment) {
			crashAndStop(d, d.replicas[2], d.at("b")...)
		}},
		"crash loop": {[]string{"", "", ""}, func(d *deployment) {
			for range 3 {
				d.start(2)
				time.Sleep(4 * time.Second)
				d.kill(d.replicas[3:]...)
				time.Sleep(2 * time.Second)
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			explore(t, deployed(ephemeralConfig(tc.sites...), len(tc.sites), func(d *deployment) {
				d.waitForSave()
				tc.run(d)

				d.waitSettled()
				d.waitForSave()
				d.wantGrantsWithin(10 * time.Second)
			}))
		})
	}
}

func TestRestartInPlaceLogsNoRaftErrors(t *testing.T) {
	large(t)

	log := new(syncbuf.Buffer)
	cfg := ephemeralConfig("")
	cfg.Log = slog.New(slog.NewTextHandler(log, nil))

	explore(t, deployed(cfg, 3, func(d *deployment) {
		crashed := d.replicas[2] // n1 leads
		d.kill(crashed)
		time.Sleep(time.Second)
		before := len(log.String())

		d.ArbiterLink(crashed.host).SetPlan(nil)
		d.Restart(crashed.host)
		time.Sleep(20 * time.Second)

		for line := range strings.Lines(log.String()[before:]) {
			// The crashed node also logs, while the harness closes it.
			if strings.Contains(line, "node=n1 component=raft") {
				d.Violationf("Raft logged: %s", line)
			}
		}
	}))
}

// The survivors cannot form a new Raft group, and the old one has no quorum to change its configuration.
func TestStatusOmitsRemovedMembersInFallbackMode(t *testing.T) {
	large(t)

	explore(t, deployed(ephemeralConfig(""), 4, func(d *deployment) {
		d.waitForSave()
		for host := range 3 {
			d.Net.Refuse(d.Host(host), d.Host(3))
			d.Net.Break(d.Host(host), d.Host(3))
		}

		d.kill(d.replicas[1:3]...)
		d.eventually("the dead members are removed", func() bool { return len(d.Root().Members) == 2 })
		time.Sleep(5 * time.Second) // for the survivor to read that

		if mode, listed := d.Root().Mode, d.Node(0).Status().Members; mode != authority.Fallback || len(listed) != 2 {
			d.Violationf("got %s mode and the members %+v, want fallback mode and the two survivors", mode, listed)
		}

		d.heal()
		d.waitSettled()
	}))
}

func TestPartitionRemovesNoEphemeralMember(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()

	for mode, sites := range map[authority.Mode][]string{
		authority.Fallback: {"a", "b", "a", "b"},
		authority.Raft:     {"a", "b", "c"},
	} {
		t.Run(string(mode), func(t *testing.T) {
			explore(t, deployed(ephemeralConfig(sites...), len(sites), func(d *deployment) {
				before := d.Root().Members

				d.PartitionSite("b")
				time.Sleep(40 * time.Second)
				d.WaitMode(mode)
				d.heal()
				d.waitSettled()

				if after := d.Root().Members; !slices.Equal(before, after) {
					d.Violationf("the members changed from %+v to %+v", before, after)
				}
			}))
		})
	}
}

func TestEphemeralDeployDuringPartitionKeepsCheckpoints(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	explore(t, deployed(ephemeralConfig("a", "b"), 4, func(d *deployment) {
		d.PartitionSite("a")
		d.WaitMode(authority.Fallback)

		for range 4 {
			d.wantWithin("a start", d.add(1), 5*time.Second)
			d.stop(d.replicas[0])
		}

		// A site cannot restore what the other has saved alone.
		d.heal()
		d.wantService(10*time.Second, checkpoints.ErrIncomplete, peers.ErrUnconfirmed)
	}))
}

func TestRemovedEphemeralMemberJoinsAgain(t *testing.T) {
	large(t)

	explore(t, deployed(ephemeralConfig(""), 3, func(d *deployment) {
		paused := d.leader()
		d.freeze(paused)
		d.eventually("the paused member is removed", func() bool { return len(d.Root().Members) == 2 })

		d.heal()
		d.waitSettled()

		// Its application must now be able to continue the job alone.
		d.stop(slices.DeleteFunc(slices.Clone(d.replicas), func(r *replica) bool { return r == paused })...)
		d.waitForSave()
	}))
}

func TestEphemeralClusterServesThroughBriefArbiterOutage(t *testing.T) {
	large(t)

	explore(t, deployed(ephemeralConfig(""), 3, func(d *deployment) {
		d.CutArbiter(0, 1, 2)
		time.Sleep(27 * time.Second)
		d.heal()

		// Restores and saves need the arbiter.
		d.wantService(time.Second, checkpoints.ErrIncomplete, peers.ErrUnconfirmed)
	}))
}

func TestStatusSaysThatNoCandidateIsLeft(t *testing.T) {
	cfg := Config{Nodes: 1, Spare: 1, Arbiter: &setup.Settings{}}

	explore(t, scenario{config: cfg, cost: 100, run: func(c *Cluster) {
		c.Crash(0)
		c.Start(1)

		c.eventually("status names the cause", func() bool {
			return strings.HasPrefix(c.verdictAt(c.Addr(1)).Problems[0].Cause, "no takeover candidate is left: n1 is")
		})
	}})
}

func TestEphemeralAndFixedMembersDoNotMix(t *testing.T) {
	cfg := ephemeralConfig("")
	cfg.Configure = func(c *node.Config) { c.Ephemeral = c.Name == "n1" }

	explore(t, scenario{config: cfg, cost: 100, run: func(c *Cluster) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()

		c.Start(1)
		c.expect("a fixed member", c.Node(1).WaitReady(ctx), authority.ErrMemberKind)
	}})
}

// The faults overlap, so leases may end and restores may fail. The cluster must stay safe, and recover on its own.
func TestEphemeralClusterUnderChurn(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	s := deployed(ephemeralConfig("a", "b"), 4, func(d *deployment) {
		for range 12 {
			d.disturb()
			time.Sleep(d.between(0, 16*time.Second))
		}

		d.heal()
		d.waitSettled()

		_, saves := d.saved()
		d.t.Logf("%d saves, %d failures, epoch %d", saves, len(d.failed()), d.Root().Epoch)
	})
	s.cost = 1
	s.minCounts.Grants = 200

	explore(t, s)
}

// disturb performs one random operation or fault.
func (d *deployment) disturb() {
	if len(d.replicas) < 3 {
		d.start(1 + d.Rand.IntN(3))
		return
	}

	others := d.replicas[1:]
	victim := others[d.Rand.IntN(len(others))]

	switch d.Rand.IntN(8) {
	case 0:
		d.heal() // a frozen process cannot stop
		d.stop(others[d.Rand.IntN(len(others)):]...)
	case 1, 2:
		d.start(1)
		d.Resume(d.replicas[0].host)
		d.stop(d.replicas[0])
	case 3:
		d.kill(victim)
		d.start(1)
	case 4:
		d.freeze(victim)
	case 5:
		d.PartitionSite("a")
	default:
		d.heal()
	}
}
