/* Clearing a key (protocol section 10, O12). The key was completed with token 1. Every write of that run
   may be repeated or delayed. I8: once the clear has succeeded, a start with token 2 runs the key. */

bool record = true, listed = true; /* the record and the summary show the completion */
bool lastCleared; /* the summary names this run as the job's last clear */
bool marked; /* the job's mark lists it */
bool cleared;

active proctype operator() {
#ifndef M_NOCLEARED
  marked = true;
#endif
  atomic { listed = false; lastCleared = true };
  record = false;
  cleared = true
}

active proctype otherClear() { lastCleared = false }

/* A result, or a skipped start, copies the record that it has read into the summary. */
active proctype copy() {
  bool r;
  r = record;
  atomic { if :: r && !lastCleared -> listed = true :: else fi }
}

/* After any loss, a repeated success that finds no record writes one (O11). It reads the mark after the record. */
active proctype result() {
  if
  :: !record ->
#ifdef M_RESULT
     record = true
#else
     if :: !marked -> record = true :: else fi
#endif
  :: else
  fi
}

active proctype start() {
  bool r, l;
end:
  cleared;
  r = record;
  l = listed;
#ifndef M_SUMMARY
  l = l && !marked;
#endif
  assert(!r && !l)
}
