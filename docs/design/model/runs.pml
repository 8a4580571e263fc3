/* Run records (protocol section 10): one key, and three holders with increasing tokens. A holder can
   pause for any time at any step, so a conditional write can land long after its lease has ended.
   I8: only the latest attempt completes the key, none starts afterwards, and tokens increase. */
#ifndef ONLY
#define ONLY 0
#endif
#define CHECK(i, ok) assert((ONLY != 0 && ONLY != i) || (ok))

mtype = { none, started, failed, completed };
mtype outcome = none;
byte token, version, nonce, writes; /* the register */
byte holder, latest; /* the lease's token, and that of the latest attempt that started */
bool done;
bool gone, marked; /* the table was replaced; a recovery has recorded that in R */

#ifdef LOSS /* Nobody accepts the loss, because that allows a completed key to run again. */
active proctype operator() {
  atomic { outcome = none; token = 0; version = 100; gone = true }; /* no earlier version matches */
#ifndef M_NOMARK
  marked = true;
#endif
  gone = false
}
#endif

bool used; /* the mark of O6 */
#ifdef DELETE /* A deletion before the mark loses no result, and is not detected. */
active proctype accident() { end: atomic { used -> outcome = none; token = 0; version = 100 } }
#endif

/* O9. The floor is shared at once: the rule covers only writes that the starting member knows of. */
byte floor;
bool lost; /* in the job's mark */
#define RAISE floor = (version > floor -> version : floor)
#ifdef RESTORE /* The register returns to any earlier state. That outlasts a request, so no earlier write matches. */
active proctype restore() {
  mtype o; byte t, v;
  atomic { o = outcome; t = token; v = version };
  atomic { outcome = o; token = t; version = v; nonce = 100 }
}
#endif

#ifdef M_BLIND
#define UNCHANGED true
#else
#define UNCHANGED (version == v && nonce == n)
#endif
#define WRITTEN version++; writes++; nonce = writes; RAISE

inline read() {
  atomic { o = outcome; t = token; v = version; n = nonce; f = floor };
#if defined(RESTORE) && !defined(M_NOFLOOR)
  if
  :: v < f ->
#ifndef M_RAISEFIRST
     lost = true;
#endif
     atomic { if :: UNCHANGED -> version = f; WRITTEN :: else fi };
     lost = true; goto end
  :: else
  fi
#endif
}

active [3] proctype job() {
  byte me, t, v, n, f;
  mtype o;
  atomic { holder++; me = holder }; /* the grant, and the read of O1 */
start:
#ifdef M_ROOTFIRST
  if :: gone || marked -> goto end :: else fi;
#endif
  read();
#ifndef M_ROOTFIRST
  if :: gone || marked -> goto end :: else fi; /* O5 */
#endif
  if :: lost -> goto end :: else fi; /* O9 */
#ifndef M_NOUSED
  if :: o == none && used -> goto end :: else fi; /* O6 */
#endif
  if
#ifndef M_NOSKIP
  :: o == completed -> goto end
#endif
#ifndef M_STARTFENCE
  :: o != completed && t > me -> goto end
#endif
  :: else
  fi;
  atomic {
    if
    :: UNCHANGED ->
       CHECK(8, !done && latest < me);
       outcome = started; token = me; WRITTEN; latest = me
    :: else -> goto start
    fi
  };
  if :: goto end /* crash */ :: skip fi;
  used = true;
finish:
  read();
#ifndef M_FINISHFENCE
  if
  :: t != me ->
#ifdef LOSS
     !gone; /* the member retries until it can read R */
#endif
#ifndef M_NEEDSTART
     if
     :: t < me && o != completed && (marked || lost) -> /* O11 */
        atomic { if :: UNCHANGED -> outcome = completed; token = me; WRITTEN; done = true :: else fi };
        goto finish
     :: else
     fi;
#endif
#ifdef LOSS
     CHECK(8, latest != me || done); /* otherwise the key would run again once the loss is accepted */
#endif
     goto end
  :: else
  fi;
#endif
  if :: o == completed && t == me -> goto end :: else fi;
  atomic {
    if
    :: UNCHANGED -> outcome = failed; WRITTEN
    :: UNCHANGED ->
       CHECK(8, latest == me || lost); /* a rollback may have removed a later start */
       outcome = completed; WRITTEN; done = true;
#if ONLY == 9
       assert(me != 3 || version < 4) /* witness: a retry completes */
#endif
    :: else -> goto finish
    fi
  };
end:
}
