package sim

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/race"
)

// ruleCase specifies a run in which an invariant breaks if one rule is disabled.
type ruleCase struct {
	name      string
	labels    string // label in docs/design/protocol.md or protocol-rationale.md
	rule      rules.Rule
	invariant string
	schedule
	masking []rules.Rule // disabled in both runs because they would mask the rule
}

// schedule is either a script or a profile for random schedules.
type schedule struct {
	script    func(*Sim)
	lease     time.Duration // authority lease for a script; 0 means 10s
	election  time.Duration // see Profile.ElectionTimeout
	spare     bool          // add a fourth node without starting it
	four      bool          // add a fourth voter
	ephemeral bool
	damped    bool // see Profile.Damped
	profile   string
	seed      uint64 // known to break the invariant
}

func scripted(script func(*Sim)) schedule { return schedule{script: script} }

func defaultTimings(script func(*Sim)) schedule {
	return schedule{script: script, lease: authority.DefaultLease, election: timing.DefaultElectionTimeout}
}

func fourVoters(script func(*Sim)) schedule { return schedule{script: script, four: true} }

// damped has four voters and the default timings.
func damped(script func(*Sim)) schedule {
	s := defaultTimings(script)
	s.four = true
	s.damped = true

	return s
}

func ephemeral(script func(*Sim)) schedule {
	return schedule{script: script, spare: true, ephemeral: true}
}

func random(profile string, seed uint64) schedule { return schedule{profile: profile, seed: seed} }

var ruleCases = []ruleCase{
	// Authority.
	{"TakeoverPromise", "T1", rules.TakeoverPromise, "I1", random("mixed", 5), nil},
	{"TakeoverWait", "T2", rules.TakeoverWait, "I1", random("mixed", 0), nil},
	{"PromiseLimit", "S100", rules.PromiseLimit, "I1", ephemeral(newNodeDuringOutage), nil},
	{"TakeoverLimitWait", "S101", rules.TakeoverLimitWait, "I1", ephemeral(newNodeDuringOutage), nil},
	{"PromiseTerm", "W1", rules.PromiseTerm, "I2", scripted(promiseTerm), nil},
	{"PromiseRootMatches", "S1", rules.PromiseRootMatches, "I1", random("outages", 142), nil},
	{"PromisePendingTakeover", "S2", rules.PromisePendingTakeover, "I1", scripted(promisePendingTakeover), nil},
	{"PromiseFirstRead", "S3", rules.PromiseFirstRead, "I1", scripted(promiseFirstRead), nil},
	{"PromiseNonce", "S25", rules.PromiseNonce, "I1", scripted(promiseNonce), nil},
	{"CandidatesWritten", "S4", rules.CandidatesWritten, "I1", schedule{script: candidatesWritten, spare: true}, nil},
	{"InheritedNodes", "S94", rules.InheritedNodes, "I1", scripted(inheritedNodes), nil},
	{
		"InheritedCandidates", "S95", rules.InheritedCandidates, "I1",
		schedule{script: inheritedCandidates, spare: true},
		nil,
	},
	// InheritedCeiling would mask this rule, because a's lease would expire before the survey.
	{
		"InheritedVoters", "S96", rules.InheritedVoters, "I2", fourVoters(inheritedVoters),
		[]rules.Rule{rules.InheritedCeiling},
	},
	{"InheritedCeiling", "S97", rules.InheritedCeiling, "I2", scripted(inheritedCeiling), nil},
	{"CandidatesSent", "S5", rules.CandidatesSent, "I1", random("bootstraps", 239), nil},
	// PromiseMajority would mask this rule, because the isolated leader has no majority.
	{
		"CandidatesVoters", "W6", rules.CandidatesVoters, "I2", scripted(candidatesVoters),
		[]rules.Rule{rules.PromiseMajority},
	},
	{"CandidatesConfirmed", "S75", rules.CandidatesConfirmed, "I1", scripted(candidatesConfirmed), nil},
	{"PromiseMajority", "S76", rules.PromiseMajority, "I2", scripted(promiseMajority), nil},
	{"OwnerTerm", "W1", rules.OwnerTerm, "I2", scripted(ownerTerm), nil},
	{"WindowBarrier", "S6", rules.WindowBarrier, "I2", scripted(windowBarrier), nil},
	{"WindowTerm", "S7", rules.WindowTerm, "I2", scripted(windowTerm), nil},
	{"WindowDeadlines", "W4", rules.WindowDeadlines, "I2", scripted(windowDeadlines), nil},
	// Without a window, the leader would neither acknowledge nor confirm the grant.
	{
		"WindowPropose", "S39", rules.WindowPropose, "I2", scripted(windowPropose),
		[]rules.Rule{rules.Confirm, rules.AckWindow},
	},
	{"WindowAgain", "S59", rules.WindowAgain, "I2", scripted(windowAgain), nil},
	{"DecidedTerm", "S41", rules.DecidedTerm, "I2", scripted(decidedTerm), nil},
	{"NewTermDeadlines", "W4", rules.NewTermDeadlines, "I2", random("mixed", 0), nil},
	{"QuorumCheck", "V1", rules.QuorumCheck, "I4", random("leaders", 346), nil},
	{"HandoverWait", "S8", rules.HandoverWait, "I1", scripted(handoverWait), nil},
	{"HandoverDrain", "S9", rules.HandoverDrain, "I2", scripted(handoverDrain), []rules.Rule{rules.AckWindow}},
	{"HandoverOwner", "S58", rules.HandoverOwner, "I1", scripted(handoverOwner), nil},

	// Moving leases between Raft and the shards.
	{"HandoverReclaims", "S10", rules.HandoverReclaims, "I5", scripted(handoverReclaims), nil},
	{"FailbackGrace", "F1", rules.FailbackGrace, "I2", random("mixed", 111), nil},
	{"GraceWait", "section 5", rules.GraceWait, "I2", random("mixed", 0), nil},
	{"Grace", "section 5", rules.Grace, "I2", random("mixed", 0), nil},
	{"TransferInGrace", "S49", rules.TransferInGrace, "I4", scripted(transferInGrace), nil},
	{"ReadAfterGrace", "S56", rules.ReadAfterGrace, "I4", scripted(readAfterGrace), nil},
	{"CeilingRaised", "W5", rules.CeilingRaised, "I2", scripted(ceilingRaised), nil},
	{"CeilingLowered", "W5", rules.CeilingLowered, "I2", scripted(ceilingLowered), nil},
	{"ShardCloses", "S14", rules.ShardCloses, "I5", scripted(shardCloses), nil},
	{"KeptShardCloses", "S14", rules.KeptShardCloses, "I5", scripted(keptShardCloses), nil},
	{"MoveByRaftEpoch", "S12", rules.MoveByRaftEpoch, "I5", random("mixed", 16), nil},
	{"MoveKeeps", "S11", rules.MoveKeeps, "I2", random("imports", 1), nil},
	{"StampUnique", "S15", rules.StampUnique, "I2", schedule{script: stampUnique, lease: 2 * time.Second}, nil},
	{"Observation", "S15", rules.Observation, "I2", random("partitions", 6), nil},
	{"OpEpoch", "section 2", rules.OpEpoch, "I2", random("mixed", 122), nil},
	{"Sealing", "F2", rules.Sealing, "I2", random("imports", 194), nil},
	{"ExportCurrent", "S12", rules.ExportCurrent, "I5", random("mixed", 294), nil},
	{"ReclaimEpoch", "S13", rules.ReclaimEpoch, "I5", scripted(reclaimEpoch), nil},
	{"ReclaimProof", "S80", rules.ReclaimProof, "I2", scripted(reclaimProof), nil},
	// ReclaimProof would mask the next two rules, whose scripts forge a token.
	{"ReclaimEarlier", "S14", rules.ReclaimEarlier, "I3", scripted(reclaimEarlier), []rules.Rule{rules.ReclaimProof}},
	{
		"ReclaimCeiling", "S14", rules.ReclaimCeiling, "I2",
		schedule{script: reclaimCeiling, seed: 1},
		[]rules.Rule{rules.ReclaimProof},
	},
	{"ReclaimHigher", "S14", rules.ReclaimHigher, "I5", scripted(reclaimHigher), nil},
	{"ReclaimAgain", "S57", rules.ReclaimAgain, "I4", scripted(reclaimAgain), nil},
	{"ImportGreater", "S16", rules.ImportGreater, "I2", scripted(importGreater), nil},
	{"BumpGreater", "S17", rules.BumpGreater, "I3", scripted(bumpGreater), nil},

	// Surveys.
	{"Survey", "V12", rules.Survey, "live", fourVoters(surveyEndsGrace), nil},
	{"AckWindow", "S63", rules.AckWindow, "I2", fourVoters(ackWindow), nil},
	{"AckSameWindow", "S64", rules.AckSameWindow, "I2", fourVoters(ackSameWindow), nil},
	{"SurveyAfterTakeover", "S65", rules.SurveyAfterTakeover, "I2", fourVoters(surveyAfterTakeover), nil},
	{"SurveyQuorum", "S66", rules.SurveyQuorum, "I2", fourVoters(surveyQuorum), nil},
	{"SurveyVoters", "S66", rules.SurveyVoters, "I2", fourVoters(surveyVoters), nil},
	// The operator's mistake allows two authorities (I1) in both runs, so only exclusion (I2) is checked.
	{"SurveyForced", "S67", rules.SurveyForced, "I2", schedule{script: surveyForced, spare: true}, []rules.Rule{}},
	{"AckVoters", "S68", rules.AckVoters, "I2", fourVoters(ackVoters), nil},
	{"AckUnresolved", "S68", rules.AckUnresolved, "I2", fourVoters(ackUnresolved), nil},
	{"VotersStable", "S69", rules.VotersStable, "I2", fourVoters(votersStable), nil},
	{"VotersCleared", "V12", rules.VotersCleared, "live", fourVoters(votersCleared), nil},
	{"SurveyConsistent", "S70", rules.SurveyConsistent, "I2", fourVoters(surveyConsistent), nil},
	{"SurveyTail", "S71", rules.SurveyTail, "I2", fourVoters(surveyTail), nil},
	{"SurveyLastTerm", "S72", rules.SurveyLastTerm, "I2", fourVoters(surveyLastTerm), nil},
	{"InstallAttempts", "V12", rules.InstallAttempts, "live", fourVoters(installAttempts), nil},
	{"InstallCloses", "S73", rules.InstallCloses, "I5", fourVoters(installCloses), nil},
	{"InstallComplete", "S74", rules.InstallComplete, "I2", fourVoters(surveyQuorum), nil},

	// Lost registers.
	{"ShardsCreated", "S85", rules.ShardsCreated, "I2", scripted(shardsCreated), []rules.Rule{rules.VersionFloors}},
	{"VersionFloors", "S92", rules.VersionFloors, "I2", scripted(versionFloors), nil},
	{"RecoverySeals", "S86", rules.RecoverySeals, "I2", scripted(recoverySeals), nil},
	{"RecoveryTakeover", "S87", rules.RecoveryTakeover, "I2", schedule{script: recoveryTakeover, spare: true}, nil},

	// Delegation.
	{"DelegationAttempt", "S26", rules.DelegationAttempt, "I2", random("domains", 0), nil},
	{"DomainNames", "S27", rules.DomainNames, "I2", random("domains", 0), nil},
	{"Coverage", "S31", rules.Coverage, "I2", random("domains", 256), nil},
	{"DelegationValid", "S33", rules.DelegationValid, "I4", random("domains", 35), nil},
	{"BlockOrder", "S32", rules.BlockOrder, "I3", random("domains", 123), nil},
	{"ReleaseEmpty", "S34", rules.ReleaseEmpty, "I2", random("domains", 0), nil},
	{"DelegateStops", "S35", rules.DelegateStops, "I2", random("domains", 31), nil},
	{"ReplaceToken", "S35", rules.ReplaceToken, "I2", random("domains", 35), nil},
	{"ReplaceTTL", "S35", rules.ReplaceTTL, "I2", scripted(replaceTTL), nil},
	{"ReplaceInGrace", "S35", rules.ReplaceInGrace, "I4", scripted(replaceInGrace), nil},
	{"ReplaceInherits", "S35", rules.ReplaceInherits, "I2", random("domains", 0), nil},

	// Client rules.
	{"FirstSend", "S40", rules.FirstSend, "I2", random("slow", 58), nil},
	{"AttemptMatches", "S21", rules.AttemptMatches, "I2", scripted(attemptMatches), nil},
	{"Confirm", "S45", rules.Confirm, "I2", random("slow", 58), nil},
	{"AttemptFinal", "S47", rules.AttemptFinal, "I2", random("slow", 2), nil},
	{"ReclaimValid", "S46", rules.ReclaimValid, "I2", schedule{script: reclaimValid, lease: 2 * time.Second}, nil},
	// ReclaimEpoch would mask this rule by rejecting the reclaim.
	{"LateResponse", "S13", rules.LateResponse, "I2", scripted(lateResponse), []rules.Rule{rules.ReclaimEpoch}},

	// Liveness.
	{"TransferLeadership", "V2", rules.TransferLeadership, "live", scripted(transferLeadership), nil},
	{"TransferProbe", "V26", rules.TransferProbe, "live", scripted(transferProbe), nil},
	{"WindowInherited", "V32", rules.WindowInherited, "live", scripted(windowInherited), nil},
	{"TransferWritable", "V29", rules.TransferWritable, "live", scripted(writesFail(false)), nil},
	{"TakeoverWritable", "V30", rules.TakeoverWritable, "live", scripted(writesFail(true)), nil},
	{"ImportingTakeover", "V3", rules.ImportingTakeover, "live", scripted(importingTakeover), nil},
	{"Forced", "V4", rules.Forced, "live", schedule{script: forcedTakeover, spare: true}, nil},
	{"OwnerWrites", "V5", rules.OwnerWrites, "live", scripted(ownerWrites), nil},
	{"CeilingFollows", "V8", rules.CeilingFollows, "live", scripted(ceilingFollows), nil},
	{
		"ImportHeartbeat", "V2", rules.ImportHeartbeat, "live",
		schedule{script: importHeartbeat, lease: 2 * time.Second},
		nil,
	},
	{"FailbackVerify", "V20", rules.FailbackVerify, "live", scripted(failbackVerify), nil},
	{"ImportLimit", "V21", rules.ImportLimit, "live", scripted(importStalls), nil},
	{"FailbackBackoff", "V22", rules.FailbackBackoff, "live", scripted(importStalls), nil},
	{"FailbackSettles", "V24", rules.FailbackSettles, "live", scripted(failbackSettles), nil},
	{"TakeoverUnstable", "V25", rules.TakeoverUnstable, "live", scripted(takeoverUnstable), nil},
	{"TakeoverElection", "V33", rules.TakeoverElection, "live", defaultTimings(takeoverElection), nil},
	{"TakeoverQuorumLost", "V34", rules.TakeoverQuorumLost, "live", defaultTimings(takeoverQuorumLost), nil},
	{"FailbackHolders", "V35", rules.FailbackHolders, "live", fourVoters(failbackHolders), nil},
	{"TakeoverFlapping", "V38", rules.TakeoverFlapping, "live", damped(takeoverFlapping), nil},
	{"FailbackStable", "V39", rules.FailbackStable, "live", damped(failbackStable), nil},
	{"FailbackRelapse", "V40", rules.FailbackRelapse, "live", damped(failbackRelapse), nil},
	{"TakeoverAnyNode", "V36", rules.TakeoverAnyNode, "live", ephemeral(allMembersReplaced), nil},
	{"VerdictsReset", "V37", rules.VerdictsReset, "live", ephemeral(leaderBehindCutLink), nil},
	{"Resume", "V7", rules.Resume, "live", scripted(resume), nil},
	{"RecognizeWrite", "V7", rules.RecognizeWrite, "live", scripted(recognizeWrite), []rules.Rule{rules.Survey}},
	{"PendingGroupCleared", "S60", rules.PendingGroupCleared, "live", scripted(pendingGroupCleared), nil},
	{"RebootstrapWaits", "V13", rules.RebootstrapWaits, "live", scripted(rebootstrapWaits), nil},
	{"RebootstrapRecheck", "V13", rules.RebootstrapRecheck, "live", scripted(rebootstrapRecheck), nil},
	{"CandidatesLive", "V14", rules.CandidatesLive, "live", scripted(candidatesLive), nil},
	{"CandidatesDropped", "V15", rules.CandidatesDropped, "live", scripted(deadFollowerThenOutage), nil},
	{"CandidatesDeferred", "V16", rules.CandidatesDeferred, "live", scripted(deadFollowerThenOutage), nil},
	{"RebootstrapOrder", "S62", rules.RebootstrapOrder, "live", scripted(rebootstrapOrder), nil},
	{"PendingGroupKept", "S61", rules.PendingGroupKept, "live", scripted(pendingGroupKept), nil},
}

func (n *ruleCase) config(set rules.Set, seed uint64) Config {
	if n.script == nil {
		return Config{Seed: seed, Profile: profiles[n.profile], Rules: set}
	}
	lease, nodes := n.lease, 3
	if lease == 0 {
		lease = 10 * time.Second
	}
	if n.spare || n.four {
		nodes++
	}
	p := quiet(lease, nodes)
	p.Spare = n.spare
	p.Members = n.ephemeral
	p.Ephemeral = n.ephemeral
	p.ElectionTimeout = n.election
	p.Damped = n.damped

	length := 30 * lease
	if n.damped {
		length = 3 * time.Minute
	}

	return Config{Seed: seed, Profile: p, Rules: set, Steps: []Step{}, Script: n.script, Length: length}
}

// Each run must break its invariant with the rule disabled, and pass with the rule enabled.
func TestDisabledRulesBreakInvariants(t *testing.T) {
	race.SkipSlow(t)
	for _, n := range ruleCases {
		t.Run(n.name, func(t *testing.T) {
			seed := n.search(t)
			cfg := n.config(rules.Without(n.masking...), seed)
			if n.masking != nil {
				cfg.Only = n.invariant // the masking rules may break other invariants
			}
			if r := Run(cfg); r.Violation != nil {
				t.Errorf("rule enabled: %s", Report(cfg, r))
			}
		})
	}
}

// search returns the first seed, starting at the pinned one, that breaks the invariant with the
// rule disabled. For a script, the seed affects only clocks and latencies.
func (n *ruleCase) search(t *testing.T) uint64 {
	t.Helper()
	tries := uint64(500)
	if n.script != nil {
		tries = 3
	}
	for i := range tries {
		seed := n.seed + i
		cfg := n.config(rules.Without(append([]rules.Rule{n.rule}, n.masking...)...), seed)
		cfg.Only = n.invariant
		r := Run(cfg)
		if r.Violation != nil && r.Violation.Invariant == n.invariant {
			t.Logf("rule disabled, seed %d: %v", seed, r.Violation)
			return seed
		}
		if n.script != nil && i == tries-1 {
			t.Logf("last run: %s", Report(cfg, r))
		}
	}
	t.Fatalf("rule disabled: no violation of %s in %d seeds", n.invariant, tries)
	return 0
}
