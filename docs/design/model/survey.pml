/*
 * Ending the grace period from the voters' logs (A1 to A10 of ../protocol.md).
 * check-survey.sh runs the rows. voters.pml covers changes of the voters.
 *
 * The model has four fixed voters, one name and one takeover. Every grant goes to a new client.
 * Leaders are separate from the voters and never learn that they were deposed. Elections are
 * atomic. Raft keeps running between survey responses.
 *
 * There are no clocks. The model assumes these results of authority.pml:
 *   - No window is open after the takeover, unless M_OPENWINDOW is set (T1 to T3).
 *   - A term's first window needs a CAS before the takeover, whatever the clocks do (S4).
 *   - A leader expires a lease only after all earlier windows and renewals have ended (W4).
 *   - A shard expires a lease only after its holder's deadline.
 *   - The full grace period outlasts every lease that Raft granted or renewed.
 *
 * Each row sets TERMS (at most 3), OPS and SURVEYS. With HELD, all voters start with one grant.
 */

#ifndef ONLY
#define ONLY 0
#endif
#ifndef WITNESS
#define WITNESS 0
#endif
#ifndef HELD
#define HELD 0
#endif
#ifndef M_OPENWINDOW
#define M_OPENWINDOW 0
#endif
#ifndef M_LATEACK
#define M_LATEACK 0
#endif
#ifndef M_LATEPROPOSAL
#define M_LATEPROPOSAL 0
#endif
#ifndef M_EARLYSURVEY
#define M_EARLYSURVEY 0
#endif
#ifndef M_ONERESPONSE
#define M_ONERESPONSE 0
#endif
#ifndef M_INCARNATION
#define M_INCARNATION 0
#endif
#ifndef M_NOTAIL
#define M_NOTAIL 0
#endif
#ifndef M_LONGESTLOG
#define M_LONGESTLOG 0
#endif
#ifndef M_HIGHESTTOKEN
#define M_HIGHESTTOKEN 0
#endif
#ifndef M_NOBARRIER
#define M_NOBARRIER 0
#endif
#ifndef M_OVERWRITE
#define M_OVERWRITE 0
#endif
#ifndef M_STAYOPEN
#define M_STAYOPEN 0
#endif
#ifndef M_EARLYDONE
#define M_EARLYDONE 0
#endif
#ifndef M_LATEWINDOW
#define M_LATEWINDOW 0
#endif
#define check(n, holds) assert(ONLY != 0 && ONLY != n || (holds))

/* The status of a client with a valid lease is the term that last extended it, or SHARD. */
#define ENDED  0
#define SHARD 4
#define PENDING 5 /* no response yet */
#define LATE  6 /* a grant would need confirmation */
#define UNCONFIRMED  7 /* granted, but not yet confirmed */
#define valid(c) (status[c] >= 1 && status[c] <= SHARD)
#define FRESH 5 /* the client of the fallback's own grant */
byte status[6], token[6], grantIndex[6], clients;
bool issued[6], reclaiming[6];

/* Entry n of the leader of term t: its term, and who holds the name after it (0: nobody). */
#define at(t, n) (((t) - 1) * 8 + (n))
#define termAt(t, n) (entry[at(t, n)] / 8)
#define holderAt(t, n) (entry[at(t, n)] % 8)
byte entry[24], last[4], commit[4], terms = 1, ops = OPS;
bool window[4], served[4];

/* A voter's log is the first vLen entries of the leader of term vLast. Voters are kept sorted. */
int voter[4];
#define vLen(i) (voter[i] & 7)
#define vLast(i) ((voter[i] >> 3) & 3)
#define vRank(i) (voter[i] & 31)
#define vTerm(i) ((voter[i] >> 5) & 3)
#define vResponded(i) (voter[i] & 128)
#define vAck(i, t) ((voter[i] >> (5 + 3 * (t))) & 7)
#define setAck(i, t, n) voter[i] = (voter[i] & ~(7 << (5 + 3 * (t)))) | ((n) << (5 + 3 * (t)))
#define distinct(i) (i == 0 || voter[i] != voter[(i + 3) % 4])

/* A survey's result is 2 * holder + (1 if there is one, for its attempt ID). */
byte surveys = SURVEYS, responses, bestRank, best, lease;
short results; /* a set */
bool takenOver, attempt, closed, installed, done;
hidden int j, k, x, y, I3, I4, I5;

#define when(c, s) if :: (c) -> s :: else -> skip fi
#define each(v, a, b, s) v = a; do :: v <= b -> s; v++ :: else -> break od; skip

inline expire(c, upto) {
	if
	:: status[c] == PENDING -> status[c] = LATE
	:: status[c] <= upto -> status[c] = ENDED
	:: else -> skip
	fi
}

inline append(t, c) { last[t]++; entry[at(t, last[t])] = t * 8 + c }

inline elect(without) {
	terms++; x = 0;
	each(j, 0, 3, when(j != without,
		when(vRank(j) > x, x = vRank(j)); voter[j] = (voter[j] & ~96) | (terms << 5)));
	each(j, 1, x % 8, entry[at(terms, j)] = entry[at(x / 8, j)]);
	last[terms] = x % 8; y = holderAt(terms, x % 8);
	append(terms, y) /* the Barrier */
}

inline replicate(t, i) {
	x = 1;
	do :: x <= vLen(i) && termAt(vLast(i), x) == termAt(t, x) -> x++ :: else -> break od;
	voter[i] = (voter[i] & ~127) | (t << 5) | (termAt(t, x) << 3) | x;
	when(termAt(t, x) == t, setAck(i, t, x));
	y = 0; each(j, 0, 3, when(vAck(j, t) >= x, y++));
	when(y >= 3 && x > commit[t], commit[t] = x);
	each(j, 0, 3, when(vAck(j, t) <= commit[t], setAck(j, t, 0)))
}

#define holder(t) holderAt(t, last[t])
inline grant(t) { /* Acquire, or Transfer if the name is held */
	clients++; x = 0;
	each(j, 1, last[t], when(token[holderAt(t, j)] > x, x = token[holderAt(t, j)]));
	token[clients] = x + 1;
	status[clients] = (holder(t) -> LATE : PENDING); status[holder(t)] = ENDED;
	append(t, clients); grantIndex[clients] = last[t]
}

inline report(rank, result) {
	when(responses == 0 || rank > bestRank, bestRank = rank; best = result);
	responses++;
	when(responses == 2 || M_ONERESPONSE,
		results = results | (1 << best); surveys--; responses = 0; best = 0; bestRank = 0;
		each(j, 0, 3, voter[j] = voter[j] & ~128))
}

/* Voter i has applied n entries: any committed prefix of its log. */
#define committedBy(t, i, n) (n <= commit[t] && termAt(t, n) == termAt(vLast(i), n))
#define mayHaveApplied(i, n) (n <= vLen(i) && (committedBy(1, i, n) || committedBy(2, i, n) || committedBy(3, i, n)))
inline survey(i, n) {
	voter[i] = voter[i] | 128;
	y = holderAt(vLast(i), (M_NOTAIL -> n : vLen(i)));
	x = (M_LONGESTLOG -> vLen(i) : (M_HIGHESTTOKEN -> token[y] : vRank(i)));
	y = 2 * y + (y != 0);
	report(x, y)
}

inline reclaim(c, kept) { when(token[c] > token[lease], lease = c; attempt = kept) }

inline install(r) {
	when(M_OVERWRITE, lease = 0; attempt = 0);
	reclaim(r / 2, r % 2); closed = !M_STAYOPEN;
	installed = 1
}

inline normalize() {
	each(k, 0, 2, each(j, 0, 2, when(voter[j] > voter[j + 1], x = voter[j]; voter[j] = voter[j + 1]; voter[j + 1] = x)));
	/* Every holder sends a reclaim after T3. Duplicates can arrive at any later time. */
	each(j, 1, 4, reclaiming[j] = takenOver && !closed && (reclaiming[j] || valid(j)));
	when(closed, surveys = 0; responses = 0; best = 0; bestRank = 0; results = 0);
	/* After the last survey Raft can only end leases, as clients can, so its state is dropped. */
	when(takenOver && !surveys && !M_LATEACK && !M_OPENWINDOW, terms = 0; ops = 0;
		each(j, 0, 23, entry[j] = 0);
		each(j, 0, 3, voter[j] = 0; last[j] = 0; commit[j] = 0; served[j] = 0; grantIndex[j + 1] = 0));
	x = 0; I3 = 1; I4 = 1; I5 = 1;
	each(j, 1, 5,
		when(valid(j), x++; when(lease != j && (closed || done || token[lease] >= token[j]), I4 = 0));
		when(issued[j], when(lease && token[lease] < token[j], I5 = 0);
			each(k, 1, j - 1, when(issued[k] && token[k] == token[j], I3 = 0))));
	check(2, x <= 1); check(3, I3); check(4, I4); check(5, I5);
	assert(!(WITNESS && done && attempt && valid(lease) && status[lease] != SHARD))
}

#define step(name, guard, s) :: d_step { (guard) -> printf(name); printf("\n"); s }
#define RESPOND(guard, c, by) \
	step("granted", guard && status[c] == PENDING, status[c] = by; issued[c] = 1) \
	step("granted, unconfirmed", guard && (status[c] == PENDING || status[c] == LATE), status[c] = UNCONFIRMED; issued[c] = 1)
#define PAIR(t, i) /* with voter i, and with client i + 1 */ \
	step("replicate", t <= terms && distinct(i) && vTerm(i) <= t && vRank(i) != t * 8 + last[t], replicate(t, i)) \
	RESPOND((window[t] || served[t] && M_LATEACK) && grantIndex[i + 1] <= commit[t] && holderAt(t, grantIndex[i + 1]) == i + 1, i + 1, t)
#define LEADER(t) PAIR(t, 0) PAIR(t, 1) PAIR(t, 2) PAIR(t, 3) \
	step("window", t <= terms && (commit[t] || M_NOBARRIER) && (!takenOver || M_LATEWINDOW) && !served[t] && !served[3], window[t] = 1; served[t] = 1) \
	step("Acquire or Transfer", ops && (window[t] || served[t] && M_LATEPROPOSAL), ops--; grant(t)) \
	step("Expire", ops && served[t] && holder(t), ops--; each(j, 1, t - 1, window[j] = 0); expire(holder(t), t); append(t, 0)) \
	step("Release or Withdraw", ops && served[t] && holder(t), ops--; status[holder(t)] = ENDED; append(t, 0)) \
	step("renew with Raft", window[t] && (status[holder(t)] == UNCONFIRMED || valid(holder(t)) && status[holder(t)] < t), status[holder(t)] = t)
#define surveyed(i) (surveys && (takenOver || M_EARLYSURVEY) && distinct(i) && !vResponded(i))
#define SURVEY(i, n) step("survey", surveyed(i) && mayHaveApplied(i, n), survey(i, n))
#define VOTER(i) SURVEY(i, 0) SURVEY(i, 1) SURVEY(i, 2) SURVEY(i, 3) SURVEY(i, 4) SURVEY(i, 5) SURVEY(i, 6) \
	step("survey, log lost", M_INCARNATION && surveyed(i), voter[i] = voter[i] | 128; report(0, 0)) \
	step("elect", terms && terms < TERMS && distinct(i), elect(i))
#define INSTALL(r) step("install", results & (1 << (r)), install((r)))
#define CLIENT(c) INSTALL(2 * c) INSTALL(2 * c + 1) \
	step("reclaim", reclaiming[c], reclaim(c, 0)) \
	step("client stops", takenOver && valid(c), status[c] = ENDED)

active proctype cluster() {
	d_step {
		window[1] = 1; served[1] = 1;
		when(HELD, grant(1); commit[1] = 1);
		each(j, 0, 3, voter[j] = 32 + 8 + HELD)
	};
end:	do
	:: atomic {
		if
		LEADER(1) LEADER(2) LEADER(3) VOTER(0) VOTER(1) VOTER(2) VOTER(3)
		step("T3", !takenOver, takenOver = 1; when(!M_OPENWINDOW, each(j, 1, 3, window[j] = 0)))
		:: takenOver -> if
			INSTALL(0) INSTALL(1) CLIENT(1) CLIENT(2) CLIENT(3) CLIENT(4)
			step("early graceDone", !done && (installed || results && M_EARLYDONE), done = 1)
			step("ordinary graceDone", !done, each(j, 1, 4, expire(j, 3)); done = 1)
			step("a grant of another name closes", !closed && done, closed = 1)
			step("fresh grant", done && !lease && !issued[FRESH],
				closed = 1; lease = FRESH; token[FRESH] = 99; status[FRESH] = SHARD; issued[FRESH] = 1)
			step("shard expires or releases", lease, expire(lease, SHARD); lease = 0; attempt = 0)
			step("renew with the shard", status[lease] == UNCONFIRMED || valid(lease), status[lease] = SHARD)
			RESPOND(attempt, lease, SHARD)
			:: closed -> skip
			fi
		fi;
		d_step { normalize() }
	}
	od
}
