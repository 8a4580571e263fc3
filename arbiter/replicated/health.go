package replicated

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
)

// This file tells operators what is wrong with an arbiter's stores, and what to do about it. No
// decision about a register depends on it.
//
// A store can fail by not responding, or by having no vote. It has a vote if its marker, a register
// that it keeps beside the others, names the arbiter's current set of stores and lists the store in
// it. The errors here call the store "it", because their callers put its name first.

// startOver is the next step after a majority of the stores have lost their data.
const startOver = "stop all members and run coordd arbiter recover"

var (
	errNoSet = errs.Errorf(nil,
		"it is new or was wiped; run coordd arbiter init for a new cluster, or else %s", startOver)
	errWiped      = errs.Errorf(nil, "it is empty; check the URLs, or if the stores were wiped, %s", startOver)
	errUnfinished = errs.Errorf(nil, "it does not have all registers yet; wait for coordd arbiter add, or run it again")
	errUnlisted   = errs.Errorf(nil, "none of the configured URLs is for this store; pass its URL with --arbiter")
)

// Health summarizes the recent calls, without sending a request. Stores has the replicas in order,
// and then the stores of the set that no replica leads to. A store fails while its latest read or its
// latest write has failed, so a caller that rarely writes should write while a store fails.
func (s *Store) Health() arbiter.Health {
	set := s.newest()
	stores := make([]arbiter.Health, len(s.replicas))
	failures := make([]error, len(s.replicas))
	working := 0
	for i := range s.replicas {
		store := s.storeHealth(set, i)
		stores[i] = store
		failures[i] = store.Err

		// A store that is being added already votes.
		votes := store.Reachable || store.Err == errUnfinished
		if votes && !store.Unused {
			working++
		}
	}

	for _, m := range s.unlisted(set) {
		stores = append(stores, arbiter.Health{Store: m.Name, Site: m.Site, Err: errUnlisted})
	}

	health := arbiter.Health{
		Store:     arbiterName(set, stores),
		Stores:    stores,
		Reachable: working >= majority(set.Members),
		RoundTrip: time.Duration(s.roundTrip.Load()),
		Errors:    s.failedCalls.Load(),
		ID:        set.Arbiter,
		AnyID:     s.id == AnyID,
	}
	if !health.Reachable {
		health.Err = s.noMajority(failures)
	}

	return health
}

// arbiterName returns the name of an only store, and otherwise the number of stores.
func arbiterName(set marker, stores []arbiter.Health) string {
	switch {
	case len(set.Members) == 1:
		return set.Members[0].Name
	case len(stores) == 1:
		return stores[0].Store
	}

	return fmt.Sprintf("%d stores", cmp.Or(len(set.Members), len(stores)))
}

// storeHealth describes replica i, one of the configured stores, and its vote in a set.
func (s *Store) storeHealth(set marker, i int) arbiter.Health {
	health := s.replicas[i].health()
	found, known := s.replicas[i].cached()

	position := slices.IndexFunc(set.Members, func(m member) bool {
		index, ok := s.replicaFor(m)
		return ok && index == i
	})
	if position >= 0 {
		health.Site = cmp.Or(health.Site, set.Members[position].Site)
	}
	health.Unused = position < 0 && set.hasSet() // it leads to no member of the set

	switch {
	case health.Err != nil:
		// A failed request comes first, because the cached marker may be out of date.
	case !known:
		health.Err = errNoResponse
	case !found.votesIn(set):
		health.Err = s.checkVote(found, set)
	case health.Unused:
		health.Err = errs.Errorf(nil, "another URL leads to the same store; check its URL")
	case found.beingAdded():
		health.Err = errUnfinished
	}
	health.Reachable = health.Err == nil

	return health
}

// checkVote returns an error unless the store with marker m has a vote in a set, which may be zero.
func (s *Store) checkVote(m, set marker) error {
	if m.votesIn(set) {
		return nil
	}

	if m.hasSet() && !s.accepts(m) {
		return errs.Errorf(nil, "it belongs to arbiter %s, not %s; check its URL, or if the stores were wiped and "+
			"initialized again, keep --arbiter-id, %s", m.Arbiter, s.id, startOver)
	}

	// No store names a set. That is normal for a new cluster, but not once the arbiter has an ID.
	if !set.hasSet() {
		if s.id == AnyID {
			return errNoSet
		}
		return errWiped
	}

	onlyStoreWiped := !m.exists() && len(set.Members) == 1 && !set.usable(s.markers())
	if onlyStoreWiped {
		return errWiped
	}

	return noVoteError(m, set)
}

// noVoteError explains why a store with marker m has no vote in a set that exists.
func noVoteError(m, set marker) error {
	listed := m.Arbiter == set.Arbiter && set.has(m.Self)

	switch {
	case !m.exists():
		return errs.Errorf(nil, "it is new or was wiped; run coordd arbiter add")
	case !m.hasSet() || listed: // it is about to be added, or is a member with another marker
		return errs.Errorf(nil, "a change of the stores has not reached it; repeat the last coordd arbiter command")
	case m.Arbiter != set.Arbiter:
		return errs.Errorf(nil, "it belongs to another arbiter; check its URL")
	case m.splitFrom(set):
		return errs.Errorf(nil, "it has continued as a separate arbiter; stop the members that use it")
	case m.Generation > set.Generation && m.has(m.Self): // it is in a later set that has no majority yet
		return errUnfinished
	}

	return errs.Errorf(nil, "it was removed from the arbiter; run coordd arbiter add to use it again")
}

// failure is noMajority for a call whose context may have ended. The error then matches the cause.
func (s *Store) failure(ctx context.Context, failures []error) error {
	ctxErr := arbiter.ContextErr(ctx)
	if ctxErr == nil {
		return s.noMajority(failures)
	}

	alreadyNamed := errors.Is(errors.Join(failures...), context.Cause(ctx))
	if alreadyNamed {
		return errs.Errorf(ctxErr, "%v", s.noMajority(failures))
	}

	return errs.Errorf(ctxErr, "%v: %v", ctxErr, s.noMajority(failures))
}

// noMajority describes the failures of the stores, by replica. It ends with one next step.
func (s *Store) noMajority(failures []error) error {
	set := s.newest()

	var list failureList
	lost := 0
	for i, err := range failures {
		r := s.replicas[i]
		if err == errNoResponse {
			err = cmp.Or(r.health().Err, err) // an earlier request may show why, such as missing credentials
		}
		if err != nil {
			list.add(r.Name, err)
		}

		m, known := r.cached()
		wiped := known && !m.exists() && slices.ContainsFunc(set.Members, r.isNamed)
		if wiped || errors.Is(err, errLostRecord) {
			lost++
		}
	}

	unlisted := s.unlisted(set)
	for _, m := range unlisted {
		list.add(m.Name, errUnlisted)
	}

	// One store that has lost data can be replaced, but two need a recovery.
	if lost > 1 {
		list.nextStep = startOver
	}

	// Leave out the names if every store has failed in the same way.
	causes := list.named
	allFailed := len(list.causes) == len(failures) && len(unlisted) == 0
	if allFailed && len(slices.Compact(list.causes)) == 1 {
		if len(failures) == 1 {
			next := cmp.Or(list.nextStep, "restore the connection to the arbiter, or raise its capacity")
			return errs.Errorf(nil, "%.200s; %s", list.causes[0], next)
		}

		causes = []string{fmt.Sprintf("each of %d: %.200s", len(failures), list.causes[0])}
	}

	next := cmp.Or(list.nextStep, "restore the connection to the stores, or raise their capacity")

	return errs.Errorf(nil, "no majority of the stores (%s); %s", strings.Join(causes, ", "), next)
}

// failureList collects the errors of several stores for one message.
type failureList struct {
	causes   []string // the errors' texts, without their next steps
	named    []string // the same, shortened, after the stores' names
	nextStep string   // the first that an error gives
}

func (l *failureList) add(store string, err error) {
	cause, nextStep := errs.Split(arbiter.Cause(err))
	l.causes = append(l.causes, cause)
	l.named = append(l.named, fmt.Sprintf("%s: %.200s", store, cause))
	l.nextStep = cmp.Or(l.nextStep, nextStep)
}
