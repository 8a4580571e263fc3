/* One register of the replicated arbiter: Paxos over three passive stores. See protocol.md, section 11.
 *
 * A value is the chain of the writes that led to it, one base-4 digit each, so its length is its
 * version. The register is linearizable (I9) if all results are prefixes of one chain, a result extends
 * every result returned before its call began, and a write that reported a conflict is in no
 * result. A process that stops is a crash or an unknown outcome. One that continues much later is
 * a late request. A step at a store is atomic because it is a conditional write on the record.
 *
 * WIPE empties any one store at any time, and FOREIGN puts another arbiter's store at its address.
 * SHRINK, GROW, REPLACE and DETOUR change the set of stores twice. SINGLE has one store. */
#ifndef WRITERS
#define WRITERS 2
#endif
#ifndef READERS
#define READERS 1
#endif
#ifndef WRITES
#define WRITES 3
#endif

#if defined(SHRINK)   /* ABC, AB, B */
#define SET(g) (g == 1 -> 7 : (g == 2 -> 3 : 2))
#elif defined(GROW)   /* A, AB, ABC */
#define SET(g) (g == 1 -> 1 : (g == 2 -> 3 : 7))
#elif defined(REPLACE) /* ABC, AB, and AB with C under a new ID */
#define SET(g) (g == 2 -> 3 : 7)
#elif defined(DETOUR) /* ABC, AB without the rewrite, AC */
#define SET(g) (g == 1 -> 7 : (g == 2 -> 3 : 5))
#elif defined(M_JUMP) /* ABC to B in one step */
#define SET(g) (g == 1 -> 7 : 2)
#elif defined(SINGLE)
#define SET(g) 1
#define FIXED
#else
#define SET(g) 7
#define FIXED
#endif

#define IN(set, s) ((set) >> (s) & 1)
#define COUNT(set) (IN(set, 0) + IN(set, 1) + IN(set, 2))
#ifdef M_QUORUM
#define MAJORITY(set) (set != 0)
#else
#define MAJORITY(set) (2 * COUNT(set) > COUNT(SET(g)))
#endif
#define VERSION(c) ((c >= 1) + (c >= 4) + (c >= 16))
#define PREFIX(p, c) (p == c || p == c / 4 || p == c / 16 || p == 0)
#define HAS(c, w) (c % 4 == w || c / 4 % 4 == w || c / 16 == w)
#ifdef M_BYVERSION
#define BELOW(b1, c1, b2, c2) (VERSION(c1) < VERSION(c2))
#else
#define BELOW(b1, c1, b2, c2) (b1 < b2 || b1 == b2 && VERSION(c1) < VERSION(c2))
#endif

/* The stores. A ballot is 4 * generation + an ID. ballot[s] == 0 means that the record has no value. */
byte promised[3], ballot[3], chain[3], marker[3], exists, wiped;
byte other;                   /* stores whose record names another ID than their marker did at first */
byte usable = 1;              /* the latest generation that clients may have seen */
byte latest, refused, writes; /* ghosts: the longest result, the writes that reported a conflict */

#if defined(WITNESS) || defined(WITNESS_CHANGE)
#define I9(holds) skip
#else
#define I9(holds) assert(holds)
#endif

inline result(c) {
  I9(PREFIX(c, latest) || PREFIX(latest, c));
  I9(PREFIX(floor, c));
  latest = (c > latest -> c : latest);
  I9(!(IN(refused, 1) && HAS(latest, 1) || IN(refused, 2) && HAS(latest, 2) || IN(refused, 3) && HAS(latest, 3)));
  floor = 0
}

inline begin() { /* a call may use any configuration that has been usable, however old */
  floor = latest;
  if :: g = 1 :: usable >= 2 -> g = 2 :: usable >= 3 -> g = 3 fi
}

/* P6: a record without a value counts only after a later read of the store's marker. */
#ifdef M_MARKER
#define TRUSTED(s) true
#else
#define TRUSTED(s) (ballot[s] != 0 || marker[s] == g)
#endif
/* P8: a record that a later generation has touched does not count. */
#ifdef M_FENCE
#define CURRENT(s) true
#else
#define CURRENT(s) (promised[s] / 4 <= g)
#endif
/* P10: a record counts only under the ID that it names. Generation 3 of REPLACE is the one that knows
 * C by its new ID. It overwrites the old record at some time, and earlier ones may use it until then. */
#ifdef M_OWNER
#define OWN(s) true
#elif defined(REPLACE)
#define OWN(s) (s != 2 || (g == 3) == IN(other, 2))
#else
#define OWN(s) !IN(other, s)
#endif
#define OPEN(s) (IN(SET(g), s) && !IN(done, s) && TRUSTED(s) && CURRENT(s) && OWN(s))
inline pick() { if :: OPEN(0) -> s = 0 :: OPEN(1) -> s = 1 :: OPEN(2) -> s = 2 fi }

/* The read before a conditional write. P7: it creates a missing record, without a value. The write
 * then fails if the store is wiped first. Without wipes and changes, the two form one step. */
#ifdef M_CREATE
#define ARM pick(); armed = (IN(exists, s) -> IN(wiped, s) : 2)
#define ARMED (armed == 2 || armed == IN(wiped, s)); exists = exists | 1 << s; armed = 0
#else
#define ARM pick(); exists = exists | 1 << s; armed = IN(wiped, s)
#define ARMED (armed == IN(wiped, s)); armed = 0
#endif
#if defined(FIXED) && !defined(WIPE) && !defined(FOREIGN)
#define WRITE(step) atomic { !MAJORITY(done) -> pick(); step; s = 0 }
#else
#define WRITE(step) atomic { !MAJORITY(done) -> ARM }; atomic { ARMED; step; s = 0 }
#endif

/* Going on after a refusal is the same as never asking that store, so the process can stop. */
#define STOP g = 0; b = 0; s = 0; done = 0; agree = 0; top = 0; topBallot = 0; floor = 0; w = 0; false

inline note() { /* keep the highest record */
  if
  :: BELOW(topBallot, top, ballot[s], chain[s]) -> topBallot = ballot[s]; top = chain[s]; agree = 1 << s
  :: ballot[s] == topBallot && VERSION(chain[s]) == VERSION(top) -> agree = agree | 1 << s
  :: else
  fi;
  done = done | 1 << s
}

inline promise() { /* P1 */
  if :: promised[s] < b :: else -> STOP fi;
#ifndef M_PROMISE
  promised[s] = b;
#endif
  note()
}

inline accept(force) { /* P2. A reader's copy (P5) is the same step. */
  if
#ifndef M_ORDER
  :: ballot[s] == b && VERSION(chain[s]) >= VERSION(top) -> skip
#endif
#ifdef M_ANYHIGHER
  :: ballot[s] > b -> skip
#endif
  :: else ->
    if :: promised[s] <= b || force && ballot[s] < b :: else -> STOP fi;
    promised[s] = (b > promised[s] -> b : promised[s]); ballot[s] = b; chain[s] = top
  fi;
  done = done | 1 << s
}

inline prepare() {
  do
  :: WRITE(promise())
  :: atomic { MAJORITY(done) -> done = 0; agree = 0; topBallot = 0; break }
  od
}

/* P11: an only store promises and accepts in one conditional write. */
#ifdef M_MERGEANY
#define ALONE true
#else
#define ALONE (COUNT(SET(g)) == 1)
#endif
inline merged() {
  if :: writes < WRITES :: else -> STOP fi;
  writes++; top = chain[s] * 4 + writes;
#ifdef M_MERGEBALLOT
  ballot[s] = (ballot[s] -> ballot[s] : 4 * g);
#else
  if :: promised[s] < b :: else -> STOP fi;
  promised[s] = b; ballot[s] = b;
#endif
  chain[s] = top
}

#define LOCALS byte g, b, s, done, agree, top, topBallot, floor, armed, w

proctype writer(byte id) {
  LOCALS;
  atomic { begin(); b = 4 * g + id };
  if
  :: ALONE -> WRITE(merged()); atomic { result(top); STOP }
  :: true /* a change of the stores rewrites by P1 and P2 in any set */
  fi;
  prepare();
  atomic {
    if
    :: writes < WRITES -> writes++; w = writes; top = top * 4 + w /* the version matches */
    :: true -> /* a conflict, or a Load that needs a ballot: write the value back unchanged */
#ifdef M_NOREWRITE
      result(top);
#endif
    fi
  };
  do
  :: WRITE(accept(false))
  :: atomic { MAJORITY(done) -> result(top); done = 0; w = 0 };
     /* P3: keep the ballot for the next write */
     atomic { writes < WRITES -> floor = latest; writes++; w = writes; top = top * 4 + w }
#ifdef M_REUSE
  :: atomic { w && writes < WRITES -> done = 0; writes++; w = writes; top = top / 4 * 4 + w }
#endif
  /* P4: the write has lost once a result has its version with another write */
#ifdef M_REFUSAL
  :: atomic { w && !MAJORITY(done) && (promised[0] > b || promised[1] > b) -> refused = refused | 1 << w; break }
#else
  :: atomic { w && VERSION(latest) >= VERSION(top) && !HAS(latest, w) -> refused = refused | 1 << w; w = 0 }
#endif
  od
}

proctype reader() {
  LOCALS;
  do
  :: atomic { begin() };
     do
     :: atomic { !MAJORITY(done) -> pick(); note(); s = 0 }
     :: atomic { MAJORITY(done) -> done = agree; agree = 0; b = topBallot; topBallot = 0; break }
     od;
     do
#ifdef M_NOCOPY
     :: done = 7
#endif
#ifdef M_COPYFORCE
     :: WRITE(accept(true))
#else
     :: WRITE(accept(false))
#endif
     :: atomic {
          MAJORITY(done) ->
#ifdef WITNESS /* a reader completes the write of version 2, which no writer has acknowledged */
          assert(!(VERSION(top) == 2 && top > latest));
#endif
          result(top); top = 0; b = 0; done = 0; g = 0; break
        }
     od
  od
}

inline wipe(x) { promised[x] = 0; ballot[x] = 0; chain[x] = 0; exists = exists & ~(1 << x); wiped = wiped | 1 << x }

/* P9: write the markers, list the keys, and rewrite each key in the new generation. */
proctype admin() {
  LOCALS;
  g = 2;
  do
  :: g <= 3 ->
     do
     :: atomic { s < 3 -> marker[s] = (IN(SET(g), s) -> g : marker[s]); s++; usable = (s == 3 -> g : usable) }
     :: atomic { s == 3 -> s = 0; break }
     od;
     if
#ifndef M_NOSWEEP
     :: atomic { exists & SET(g) -> floor = latest; if :: b = 4 * g :: b = 4 * g + 3 fi };
        prepare();
        do
        :: WRITE(accept(false))
        :: atomic { MAJORITY(done) -> result(top); done = 0; top = 0; b = 0; break }
        od
#endif
#ifdef DETOUR
     :: g == 2
#endif
     :: else
     fi;
#ifdef WITNESS_CHANGE /* both changes finish, with a value */
     assert(!(g == 3 && latest));
#endif
     g++
  od
}

init {
  byte i;
  atomic {
    for (i : 0 .. 2) { marker[i] = IN(SET(1), i) };
    for (i : 1 .. WRITERS) { run writer(i) };
#if READERS
    run reader();
#endif
#ifndef FIXED
    run admin();
#endif
    i = 0
  }
#ifdef WIPE
  atomic { wipe(0); marker[0] = 0 } /* the stores are symmetric */
#elif defined(FOREIGN)
  atomic { wipe(0); marker[0] = 0; promised[0] = 5; ballot[0] = 5; chain[0] = 3; other = 1 }
#elif defined(REPLACE)
  atomic { marker[2] == 3 -> wipe(2); other = 4 }
#endif
}
