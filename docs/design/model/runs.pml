/* Run records (protocol section 10): one key, and holders with increasing tokens. Any step can be
   delayed forever, so a conditional write can land long after its lease has ended.

   CLEAR      an operator clears the key once
   PAUSE      results may carry a pause reason, and an operator resumes the job once
   CANCEL     a trigger is queued, and an operator cancels the job once
   SKIP       the key is a scheduled time in a manual pause, and a trigger for it is queued
   EVICT      the key is a scheduled time, and the start of a later one may evict it, twice
   DUPLICATE  one request is delivered twice
   LOSS=n     the record is lost n times, each followed by a recovery or a pause of the job
   SCHEDULED  the key is a scheduled time before every recovery */
#ifndef ONLY
#define ONLY 0
#endif
#ifndef HOLDERS
#define HOLDERS 2
#endif
#ifndef TRIES /* starts per holder */
#define TRIES 1
#endif
#define CHECK(i, ok) assert((ONLY != 0 && ONLY != i) || (ok))
#define WITNESS(i, reached) assert(ONLY != i || !(reached))

mtype = { none, started, failed, completed, cleared, canceled, evicted };

/* The bucket. stamp is the time of the start or clear, as the number of losses found before it. */
mtype outcome = none;
byte token, number, stamp, version;
bool damaged, triggered;

bool paused, jobDamaged; /* the job register */
bool queued = true;      /* the trigger, in that register */
byte jobLost, found;     /* when a damaged bucket was last found; the current time */
bool rootLost;           /* the store has no vote, or R is below its floor */
byte runsLost, resumed;  /* in R, and in the cluster's register */
byte issued, holder;     /* the last token, and the one that holds the lease */

/* History, which only the assertions read. An attempt's ID is the version that its start wrote. */
byte latest, latestToken; /* the last attempt that started; a clear resets latest */
bool done;                /* the key was completed, and not cleared since */
bool unsaved, jobResumed; /* a result with a pause reason was recorded; the job was resumed */
bool dismissed;           /* the key was canceled, and not cleared since */
bool rolledBack;
byte losses, accepted;    /* accepted counts the losses before the last resume */

#ifdef SCHEDULED
#define MAY_REPEAT false
#else
#define MAY_REPEAT (losses > 0 && accepted == losses)
#endif

#ifdef M_BLIND
#define UNCHANGED true
#else
#define UNCHANGED (version == v) /* O4 */
#endif

#ifdef M_NOQUEUE
#define QUEUED true
#else
#define QUEUED queued
#endif

#define LOCALS mtype o; byte t, n, s, v, epoch; bool q, forTrigger
#define FORGET o = 0; t = 0; n = 0; s = 0; v = 0; epoch = 0; q = 0; forTrigger = 0 /* merges equivalent states */

inline read() {
  atomic {
#if defined(M_DAMAGED)
    !rootLost;
#elif defined(M_NOROOT)
    !damaged;
#else
    !damaged && !rootLost;
#endif
    o = outcome; t = token; n = number; s = stamp; v = version; q = triggered
  }
}

/* O5. A request that fails has no further effect, so the model blocks it. */
inline checkCluster() {
  epoch = runsLost; /* nodes restart after a recovery, so their cached R has it */
#ifdef M_RESUMEALL
  epoch == 0 || resumed > 0
#else
  resumed >= epoch
#endif
}

inline checkJob() {
#if defined(M_NOPAUSE)
  skip
#elif defined(M_JOBDAMAGED)
  !paused
#else
  atomic { !paused && !jobDamaged; epoch = (jobLost > epoch -> jobLost : epoch) }
#endif
}

/* Sets attempt and id if it starts an attempt. */
inline start() {
#ifndef M_NOLEASE
  atomic { holder == me; held = true }; /* O1 */
#else
  held = (holder == me);
#endif
  do
  ::
#ifdef M_JOBFIRST
     checkJob();
#endif
     read();
     if /* O2 */
     :: o == started && t == me -> break
#ifndef M_NOSKIP
     :: o == completed -> break
#endif
     :: o == evicted -> break /* O10 */
#ifndef M_STARTFENCE
     :: t > me -> break
#endif
     :: else
     fi;
#if defined(CANCEL) || defined(SKIP)
     if :: QUEUED -> forTrigger = true :: skip fi; /* O9 */
#ifndef M_NOCANCEL
     o != canceled || forTrigger && !q; /* O8 */
#endif
#if defined(SKIP) && !defined(M_CATCHUP)
     o != none || forTrigger; /* O7 */
#endif
#endif
#ifdef LOSS
     checkCluster();
#endif
#if (defined(PAUSE) || defined(LOSS)) && !defined(M_JOBFIRST)
     checkJob();
#endif
#if defined(M_OLDCLEAR)
     s >= epoch || o == cleared;
#elif defined(SCHEDULED) && !defined(M_NOCUTOFF)
     s >= epoch;
#endif
     atomic {
       if
       :: UNCHANGED ->
          CHECK(8, held && (!done || MAY_REPEAT) && (latestToken <= me || accepted > 0));
          CHECK(10, !unsaved || jobResumed);
          CHECK(11, !dismissed);
#ifdef SKIP
          CHECK(11, version > 0 || forTrigger);
#endif
          WITNESS(21, o == failed && epoch > 0);
          WITNESS(26, o == cleared && t > 0 && n == 0);
          WITNESS(22, unsaved);
          WITNESS(23, o == cleared && t == me && holder != me && copy);
#ifdef M_RENUMBER
          attempt = (o == cleared -> 1 : n + 1);
#else
          attempt = ((o == cleared || forTrigger && !q) && t != me -> 1 : n + 1); /* O6 */
#endif
          outcome = started; token = me; number = attempt; stamp = epoch; version++;
          id = version; latest = id; latestToken = me; triggered = q || forTrigger;
          FORGET; break
       :: else -> FORGET
       fi
     }
  od
}

#if defined(M_FINISHFENCE)
#define ACCEPTS (o == started)
#elif defined(M_CLEAREDRESULT)
#define ACCEPTS ((o == started || o == cleared) && t == me && n == attempt)
#elif defined(M_NOSTART)
#define ACCEPTS (o == none || o == started && t == me && n == attempt)
#elif defined(M_FAILCANCELED)
#define ACCEPTS ((o == started || o == canceled) && t == me && n == attempt)
#else
#define ACCEPTS ((o == started || o == canceled && result == completed) && t == me && n == attempt) /* O3 */
#endif

inline pause() {
  atomic {
    if
    :: reason ->
       CHECK(10, o == started);
       WITNESS(24, unsaved && jobResumed && outcome == completed && token == me);
       paused = true
    :: else
    fi
  }
}

inline finish() {
  do
  :: read();
#ifdef M_REPAUSE
     pause();
#endif
     if :: !ACCEPTS -> break :: else fi;
#if defined(PAUSE) && !defined(M_RESULTFIRST)
     pause();
#endif
     atomic {
       if
       :: UNCHANGED ->
          CHECK(8, latest == id || rolledBack || accepted > 0);
          WITNESS(9, result == completed && attempt == 3);
          WITNESS(25, o == canceled);
          outcome = result; version++;
          done = done || result == completed; unsaved = unsaved || reason;
          FORGET; break
       :: else -> FORGET
       fi
     }
  od;
#ifdef M_RESULTFIRST
  paused = paused || reason
#endif
}

/* A second copy of a request. Nobody receives its response. */
proctype duplicate(byte me, attempt, id, result; bool reason) {
  LOCALS;
  bool held, copy = true;
  if :: attempt == 0 -> start() :: else -> finish() fi
}

bool duplicated;
inline send() {
  if
#ifdef DUPLICATE
  :: !duplicated -> duplicated = true; run duplicate(me, attempt, id, result, reason)
#endif
  :: skip
  fi
}

active [HOLDERS] proctype job() {
  LOCALS;
  byte me, attempt, id, result, tries;
  bool reason, held, copy;
  atomic { issued == _pid; issued++; me = issued; holder = me };
  do
  :: atomic {
       FORGET; attempt = 0; id = 0; result = 0; reason = false; held = false;
       tries < TRIES; tries++; send()
     };
     start();
     if
     :: atomic {
          attempt > 0;
          if :: result = completed :: result = failed fi;
#ifdef PAUSE
          if :: reason = true :: skip fi;
#endif
          send()
        };
        finish()
     :: else
     fi
  od
}

#ifdef CLEAR
active proctype clear() { /* O6 */
  LOCALS;
  read();
#ifndef M_CLEARHELD
  o != started && o != canceled || holder != t;
#endif
  atomic {
    UNCHANGED;
    CHECK(8, outcome != started || holder != token);
    outcome = cleared; stamp = found; version++;
#ifdef M_DELETE
    outcome = none; token = 0; number = 0;
#endif
    done = false; dismissed = false; latest = 0; FORGET
  }
}
#endif

#ifdef EVICT
/* O10. The key may also have no record, if a later time of its bucket is evicted. */
active [2] proctype evict() {
  byte me;
  atomic { holder > 0; me = holder }; /* O1 for the later time */
  atomic {
#ifdef M_EVICTOWN
    outcome != cleared && token <= me;
#else
    outcome != cleared && token < me;
#endif
    outcome = evicted; token = me; number = 0; triggered = false; version++; me = 0;
#ifdef M_FORGETTIME
    outcome = none;
#endif
#ifdef M_FORGETTOKEN
    token = 0;
#endif
  }
}
#endif

#ifdef CANCEL
active proctype cancel() { /* O8 */
  LOCALS;
#ifndef M_QUEUELAST
  queued = false;
#endif
  read();
  o == started || o == failed;
  atomic { UNCHANGED; outcome = canceled; version++; dismissed = true; FORGET };
  queued = false
}
#endif

#ifdef PAUSE
active proctype resumeJob() {
  if :: atomic { paused = false; jobDamaged = true } :: skip fi;
  atomic { paused || jobDamaged; paused = false; jobDamaged = false; jobResumed = true }
}
#endif

#ifdef LOSS
/* A loss outlasts a request, so no write that was prepared before it matches afterwards. */
active proctype loseAndRecover() {
  LOCALS;
  do
  :: losses < LOSS;
     if
     :: o = none
     :: read() /* a backup */
     fi;
     atomic {
       if
       :: rootLost = true; rolledBack = rolledBack || o != none /* the store is wiped or restored */
       :: o == none -> damaged = true
       fi;
       outcome = o; token = t; number = n; stamp = s; version++; losses++; FORGET
     };
#ifdef M_RESETFIRST
     damaged = false;
#endif
     if
     :: rootLost ->
        atomic {
          found++; rootLost = false;
#ifndef M_TRUSTRUNS
          runsLost = found
#endif
        };
        atomic { resumed = runsLost; accepted = losses }
     :: else ->
        atomic { found++; paused = true; jobLost = found };
        damaged = false;
        atomic { paused = false; accepted = losses }
     fi
  od
}
#endif
