package sim

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rules"
)

// need says that a rule is needed: without it, an invariant breaks.
type need struct {
	name      string
	of        string // its rule or part of docs/design/protocol.md, or its hole of docs/design/protocol-rationale.md
	rule      rules.Rule
	invariant string
	schedule
	with []rules.Rule // off too, with the rule and without: they cover for it
}

// schedule is where the invariant breaks: by a script, or by the first seed of a profile.
type schedule struct {
	script  func(*Sim)
	lease   time.Duration // of a script; 0: 10 s
	spare   bool          // a fourth node that is not started
	profile string
}

func by(script func(*Sim)) schedule { return schedule{script: script} }

func drawn(profile string) schedule { return schedule{profile: profile} }

var needs = []need{
	// Who may act.
	{"TakeoverPledge", "T1", rules.TakeoverPromise, "I1", drawn("mixed"), nil},
	{"TakeoverRest", "T2", rules.TakeoverWait, "I1", drawn("mixed"), nil},
	{"PledgeTerm", "W1", rules.PromiseTerm, "I2", by(pledgeTerm), nil},
	{"PledgeAware", "S1", rules.PromiseRootMatches, "I1", drawn("lonely"), nil},
	{"PledgeDoubt", "S2", rules.PromisePendingTakeover, "I1", by(pledgeDoubt), nil},
	{"PledgeFirstRead", "S3", rules.PromiseFirstRead, "I1", by(pledgeFirstRead), nil},
	{"PledgeRound", "S25", rules.PromiseNonce, "I1", by(pledgeRound), nil},
	{"TakersWritten", "S4", rules.CandidatesWritten, "I1", schedule{script: takersWritten, spare: true}, nil},
	{"TakersSent", "S5", rules.CandidatesSent, "I1", drawn("births"), nil},
	{"TakersVoters", "W6", rules.CandidatesVoters, "I2", by(takersVoters), nil},
	{"OwnerTerm", "W1", rules.OwnerTerm, "I2", by(ownerTerm), nil},
	{"ParamsOfRoot", "S20", rules.ParamsOfRoot, "I1", by(paramsOfRoot), nil},
	{"WindowBarrier", "S6", rules.WindowBarrier, "I2", by(windowBarrier), nil},
	{"WindowTerm", "S7", rules.WindowTerm, "I2", by(windowTerm), nil},
	{"WindowDeadlines", "W4", rules.WindowDeadlines, "I2", by(windowDeadlines), nil},
	// A grant that waited is confirmed, which a leader without a window does not do.
	{"WindowPropose", "S39", rules.WindowPropose, "I2", by(windowPropose), []rules.Rule{rules.Confirm}},
	{"WindowAgain", "S59", rules.WindowAgain, "I2", by(windowAgain), nil},
	{"DecidedTerm", "S41", rules.DecidedTerm, "I2", by(decidedTerm), nil},
	{"NewTermDeadlines", "W4", rules.NewTermDeadlines, "I2", drawn("mixed"), nil},
	{"Round", "V1", rules.QuorumCheck, "I4", drawn("leaders"), nil},
	{"HandOverWait", "S8", rules.HandoverWait, "I1", by(handOverWait), nil},
	{"HandOverDrain", "S9", rules.HandoverDrain, "I2", by(handOverDrain), nil},
	{"HandOverOwner", "S58", rules.HandoverOwner, "I1", by(handOverOwner), nil},

	// What is handed on.
	{"HandOverReclaims", "S10", rules.HandoverReclaims, "I5", by(handOverReclaims), nil},
	{"FailbackGrace", "F1", rules.FailbackGrace, "I2", drawn("mixed"), nil},
	{"GraceWait", "section 5", rules.GraceWait, "I2", drawn("mixed"), nil},
	{"Grace", "section 5", rules.Grace, "I2", drawn("mixed"), nil},
	{"TransferFresh", "S49", rules.TransferInGrace, "I4", by(transferFresh), nil},
	{"FreshReading", "S56", rules.ReadAfterGrace, "I4", by(freshReading), nil},
	{"CeilingRaised", "W5", rules.CeilingRaised, "I2", by(ceilingRaised), nil},
	{"CeilingLowered", "W5", rules.CeilingLowered, "I2", by(ceilingLowered), nil},
	{"ShardCloses", "S14", rules.ShardCloses, "I5", by(shardCloses), nil},
	{"KeptShardCloses", "S14", rules.KeptShardCloses, "I5", by(keptShardCloses), nil},
	{"MoveByRaftEpoch", "S12", rules.MoveByRaftEpoch, "I5", drawn("mixed"), nil},
	{"MoveKeeps", "S11", rules.MoveKeeps, "I2", drawn("imported"), nil},
	{"StampUnique", "S15", rules.StampUnique, "I2", schedule{script: stampUnique, lease: 2 * time.Second}, nil},
	{"Observation", "S15", rules.Observation, "I2", drawn("fallen"), nil},
	{"OpEpoch", "section 2", rules.OpEpoch, "I2", drawn("mixed"), nil},
	{"Sealing", "F2", rules.Sealing, "I2", drawn("imported"), nil},
	{"ExportCurrent", "S12", rules.ExportCurrent, "I5", drawn("mixed"), nil},
	{"ReclaimEpoch", "S13", rules.ReclaimEpoch, "I5", by(reclaimEpoch), nil},
	{"ReclaimEarlier", "S14", rules.ReclaimEarlier, "I3", by(reclaimEarlier), nil},
	{"ReclaimCeiling", "S14", rules.ReclaimCeiling, "I2", by(reclaimCeiling), nil},
	{"ReclaimHigher", "S14", rules.ReclaimHigher, "I5", by(reclaimHigher), nil},
	{"ReclaimAgain", "S57", rules.ReclaimAgain, "I4", by(reclaimAgain), nil},
	{"ImportGreater", "S16", rules.ImportGreater, "I2", by(importGreater), nil},
	{"BumpGreater", "S17", rules.BumpGreater, "I3", by(bumpGreater), nil},

	// What a client believes.
	{"FirstSending", "S40", rules.FirstSend, "I2", drawn("slow"), nil},
	{"AttemptNamed", "S21", rules.AttemptMatches, "I2", by(attemptNamed), nil},
	{"Confirm", "S45", rules.Confirm, "I2", drawn("slow"), nil},
	{"AttemptOver", "S47", rules.AttemptFinal, "I2", drawn("slow"), nil},
	{"ReclaimBelieved", "S46", rules.ReclaimValid, "I2", schedule{script: reclaimBelieved, lease: 2 * time.Second}, nil},
	// The shard refuses what is of another epoch, so that no answer comes.
	{"LateAnswer", "S13", rules.LateResponse, "I2", by(lateAnswer), []rules.Rule{rules.ReclaimEpoch}},

	// How it comes back into service.
	{"Cede", "V2", rules.TransferLeadership, "live", by(cede), nil},
	{"ImportingTakeover", "V3", rules.ImportingTakeover, "live", by(importingTakeover), nil},
	{"Forced", "V4", rules.Forced, "live", schedule{script: forcedTakeover, spare: true}, nil},
	{"OwnerWrites", "V5", rules.OwnerWrites, "live", by(ownerWrites), nil},
	{"CeilingFollows", "V8", rules.CeilingFollows, "live", by(ceilingFollows), nil},
	{"ImportingBeat", "V2", rules.ImportHeartbeat, "live", by(importingBeat), nil},
	{"Resume", "V7", rules.Resume, "live", by(resume), nil},
	{"Recognise", "V7", rules.RecognizeWrite, "live", by(recognise), nil},
	{"FormedNamed", "S60", rules.PendingGroupCleared, "live", by(formedNamed), nil},
	{"ReformTurns", "S62", rules.RebootstrapOrder, "live", by(reformTurns), nil},
	{"FormedKept", "S61", rules.PendingGroupKept, "live", by(formedKept), nil},
}

func (n *need) config(set rules.Set, seed uint64) Config {
	if n.script == nil {
		return Config{Seed: seed, Profile: profiles[n.profile], Rules: set}
	}
	lease, nodes := n.lease, 3
	if lease == 0 {
		lease = 10 * time.Second
	}
	if n.spare {
		nodes++
	}
	p := quiet(lease, nodes)
	p.Spare = n.spare
	return Config{Seed: seed, Profile: p, Rules: set, Steps: []Step{}, Script: n.script, Length: 30 * lease}
}

// Each rule is needed: where it is off its invariant breaks, in a run that is in order
// with it.
func TestRules(t *testing.T) {
	for _, n := range needs {
		t.Run(n.name, func(t *testing.T) {
			seed := n.search(t)
			cfg := n.config(rules.Without(n.with...), seed)
			if n.with != nil {
				cfg.Only = n.invariant // those that are off too may break others
			}
			if r := Run(cfg); r.Violation != nil {
				t.Errorf("with the rule: %s", Report(cfg, r))
			}
		})
	}
}

// search looks for a seed by which the invariant breaks without the rule. A script is
// the same for all seeds, but for clocks and latencies.
func (n *need) search(t *testing.T) uint64 {
	t.Helper()
	tries := uint64(500)
	if n.script != nil {
		tries = 3
	}
	for seed := range tries {
		cfg := n.config(rules.Without(append([]rules.Rule{n.rule}, n.with...)...), seed)
		cfg.Only = n.invariant
		r := Run(cfg)
		if r.Violation != nil && r.Violation.Invariant == n.invariant {
			t.Logf("without the rule, seed %d: %v", seed, r.Violation)
			return seed
		}
		if n.script != nil && seed == tries-1 {
			t.Logf("what happens instead: %s", Report(cfg, r))
		}
	}
	t.Fatalf("without the rule %s is violated by none of %d seeds", n.invariant, tries)
	return 0
}
