/*
 * The voter record and consistent survey responses (A3 to A5 of ../protocol.md).
 * check-voters.sh runs the rows. survey.pml covers what happens to a survey's result.
 *
 * Four servers start as voters. The last one can be removed and added again. A leader never learns
 * that it was deposed, and its window stays open until the takeover. A CAS can take effect at any
 * time after it was sent, and its response can be lost. A voter change can be delayed into a later
 * term. There is one grant. I2 fails if it was acknowledged and the survey's log lacks it.
 */

#ifndef TERMS
#define TERMS 2
#endif
#ifndef CHANGES
#define CHANGES 1
#endif
#ifndef WITNESS
#define WITNESS 0
#endif

/* Sets of servers are bit masks. */
#define ALL 15
#define LAST 8
#define has(set, i) (((set) >> (i)) & 1)
#define size(set) (has(set, 0) + has(set, 1) + has(set, 2) + has(set, 3))
#define quorum(set) (size(set) / 2 + 1)

/* A log is summarized by its last term, its length, whether it has the grant, and its voters. */
#define summary(t, n, grant, set) ((t) << 8 | (n) << 5 | (grant) << 4 | (set))
#define rank(l) ((l) >> 5)
#define length(l) (rank(l) & 7)
#define granted(l) (((l) >> 4) & 1)
#define voters(l) ((l) & ALL)
short stored[4];
byte term[4];

#define NONE 16
typedef Leader {
	short head;      /* its log */
	byte match[4];   /* the length that each server has acknowledged */
	byte commit;
	byte barrier;    /* the index of its first entry or latest voter change */
	byte grantIndex;
	byte confirmed;  /* the record in its last confirmed CAS; NONE before its first window */
	byte sent;       /* the record in its unresolved CAS, or NONE */
	bool landable    /* that CAS can still take effect */
};
Leader leader[TERMS + 1];
#define me leader[t]
#define settled(t) (leader[t].commit >= leader[t].barrier)

byte record = ALL, owner = 1; /* R */
bool takenOver;
byte terms = 1, changes = CHANGES, delayed;
bool proposed, acknowledged;
byte responded, torn;
short best;
hidden int j, x;

#define when(c, s) if :: (c) -> s :: else -> skip fi
#define each(v, a, b, s) v = a; do :: v <= b -> s; v++ :: else -> break od; skip
#define step(guard, s) :: d_step { (guard) -> s }

inline append(t, grant, set) { me.head = summary(t, length(me.head) + 1, granted(me.head) | grant, set) }

inline replicate(t, i) {
	stored[i] = me.head; term[i] = t; me.match[i] = length(me.head);
	do
	:: x = 0; each(j, 0, 3, when(has(voters(me.head), j) && me.match[j] > me.commit, x++));
		if :: x >= quorum(voters(me.head)) -> me.commit++ :: else -> break fi
	od;
	each(j, 0, 3, when(me.match[j] <= me.commit, me.match[j] = 0))
}

/* Server i wins with the votes of all its voters except one. */
#define electors(i, except) (voters(stored[i]) & ~(1 << (except)))
#define accepts(i, except, v) (!has(electors(i, except), v) || rank(stored[v]) <= rank(stored[i]))
#define wins(i, e) (has(electors(i, e), i) && accepts(i, e, 0) && accepts(i, e, 1) && accepts(i, e, 2) && accepts(i, e, 3))
inline elect(t, i, except) {
	terms = t;
	each(j, 0, 3, when(has(electors(i, except), j), term[j] = t));
	me.head = stored[i]; append(t, 0, voters(stored[i]));
	me.barrier = length(me.head); me.confirmed = NONE; me.sent = NONE
}

inline send(t, set) { me.sent = set; me.landable = true }
inline land(t) { record = me.sent; owner = t; each(j, 1, TERMS, leader[j].landable = false) }

inline respond(i) {
	x = stored[i];
	when(has(torn, i), x = x & ~16);
	when(rank(x) > rank(best), best = x);
	responded = responded | 1 << i;
	when(size(responded) == size(record) - quorum(record) + 1,
		assert(WITNESS || !acknowledged || granted(best));
		assert(!(WITNESS && acknowledged && record != ALL));
		responded = ALL; best = 0)
}

/* A voter change needs a record that is certainly empty. */
#ifdef M_NOCLEAR
#define cleared(t) true
#else
#define cleared(t) (leader[t].confirmed == 0 && (leader[t].sent == NONE || leader[t].sent == 0))
#endif

/* The voters are recorded only once they have committed an entry of this term. */
#ifdef M_RECORDEARLY
#define mayRecord(t) true
#else
#define mayRecord(t) settled(t)
#endif

/* A grant is acknowledged only if every record that R may hold is empty or the committed voters. */
#ifdef M_UNCOMMITTED
#define covers(t, set) ((set) == NONE || (set) == 0 || (set) == voters(leader[t].head))
#else
#define covers(t, set) ((set) == NONE || (set) == 0 || (set) == voters(leader[t].head) && settled(t))
#endif
#ifdef M_NOMATCH
#define mayAcknowledge(t) true
#elif defined(M_CONFIRMEDONLY)
#define mayAcknowledge(t) covers(t, leader[t].confirmed)
#else
#define mayAcknowledge(t) (covers(t, leader[t].confirmed) && covers(t, leader[t].sent))
#endif

/* With M_TORN, a server reads its entries first and its last term and index later. */
#ifdef M_TORN
#define TORN true
#else
#define TORN false
#endif

#define open(t) (!takenOver && leader[t].confirmed != NONE)
#define mayWrite(t) (!takenOver && leader[t].commit && owner <= t && leader[t].sent == NONE)
#define ELECT(t, i, e) step(terms == t - 1 && wins(i, e), elect(t, i, e))
#define PAIR(t, i) ELECT(t, i, 0) ELECT(t, i, 1) ELECT(t, i, 2) ELECT(t, i, 3) \
	step(t <= terms && term[i] <= t && has(voters(leader[t].head), i) && stored[i] != leader[t].head, replicate(t, i))
#define LEADER(t) PAIR(t, 0) PAIR(t, 1) PAIR(t, 2) PAIR(t, 3) \
	step(mayWrite(t) && leader[t].confirmed != 0, send(t, 0)) \
	step(mayWrite(t) && mayRecord(t) && leader[t].confirmed != voters(leader[t].head), send(t, voters(leader[t].head))) \
	step(!takenOver && leader[t].landable, land(t)) \
	step(owner == t && !leader[t].landable && record == leader[t].sent, leader[t].confirmed = record; leader[t].sent = NONE) \
	step(t <= terms && changes && settled(t) && cleared(t), changes--; delayed++) \
	step(t <= terms && delayed && settled(t), delayed--; append(t, 0, voters(leader[t].head) ^ LAST); leader[t].barrier = length(leader[t].head)) \
	step(t <= terms && open(t) && !proposed, proposed = true; append(t, 1, voters(leader[t].head)); leader[t].grantIndex = length(leader[t].head)) \
	step(open(t) && leader[t].grantIndex && leader[t].grantIndex <= leader[t].commit && mayAcknowledge(t), acknowledged = true)
#define surveyed(i) (takenOver && has(record & ~responded, i))
#define SERVER(i) step(surveyed(i), respond(i)) \
	step(TORN && surveyed(i) && !granted(stored[i]), torn = torn | 1 << i)

active proctype cluster() {
	d_step {
		leader[1].head = summary(1, 1, 0, ALL); leader[1].commit = 1;
		leader[1].confirmed = ALL; leader[1].sent = NONE;
		each(j, 0, 3, stored[j] = leader[1].head; term[j] = 1)
	};
end:	do
	LEADER(1)
#if TERMS > 1
	LEADER(2)
#endif
	SERVER(0) SERVER(1) SERVER(2) SERVER(3)
	step(!takenOver && acknowledged && record, takenOver = true)
	od
}
