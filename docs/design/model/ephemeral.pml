/*
 * Takeovers in a cluster of ephemeral members (E1, E2). Two leaders get every promise that they ask
 * for, which is the worst case. A new node, which no leader knows, reads R and takes over. All
 * writes and responses can be late or lost. Timers count down to 0.
 *
 * Each write states a promise limit of L or U. The only exception to the worst case is that the first
 * leader gets no promises once the second has stated L. That needs a majority, which has moved on (S76).
 */
#define L 2
#define U 4
#if defined(M_WAITL)
#define WAIT L
#elif defined(M_WAITSHORT)
#define WAIT (stated - 1)
#else
#define WAIT stated
#endif
#define DEC(t) t = (t > 0 -> t - 1 : 0)
#define MIN(a, b) (a < b -> a : b)
#define MAX(a, b) (a > b -> a : b)
#ifndef ONLY
#define ONLY 0
#endif

bool fallback;             /* R */
byte owner, stated = U;
bool lowered;              /* the second leader has stated L */
bool read, takeover;       /* the new node has read this version; its CAS can still take effect */
byte unchanged;            /* time until it may send that CAS */
bool sent[2], applied[2];  /* by leader: its write can still take effect; the response is under way */
byte states[2];            /* the limit in that write */
bool earlier[2];           /* an earlier write, which states L, can still take effect too */
byte since[2];             /* U, less the time since it sent the latest write */
bool written[2];           /* it has a confirmed write in its term */
byte limit[2], window[2];

inline send(l, u) {
  earlier[l] = earlier[l] || sent[l] && states[l] == L;
  sent[l] = true; applied[l] = false; since[l] = U; states[l] = u;
#if defined(M_UNCONFIRMED)
  limit[l] = u
#elif !defined(M_LOWERLATE)
  limit[l] = MIN(limit[l], u)
#endif
}

inline apply(l, u) {
  owner = l; stated = u; lowered = lowered || l == 1 && u == L;
  sent[0] = false; sent[1] = false; earlier[0] = false; earlier[1] = false; read = false; takeover = false
}

inline confirm(l) {
  applied[l] = false; written[l] = true; window[l] = MAX(window[l], since[l] - (U - L));
#ifdef M_RESPONSE
  limit[l] = states[l]
#else
  limit[l] = MAX(0, since[l] - (U - states[l]))
#endif
}

inline poll(l) {
#if defined(M_NOLIMIT)
  window[l] = (written[l] -> L : 0)
#elif defined(M_INHERIT)
  window[l] = (written[l] -> MIN(L, limit[l]) : L)
#else
  window[l] = MIN(L, limit[l])
#endif
}

#define LEADER(l) \
  :: d_step { owner <= l -> send(l, U) } \
  :: d_step { owner <= l -> send(l, L) } \
  :: d_step { !fallback && sent[l] -> apply(l, states[l]); applied[l] = true } \
  :: d_step { !fallback && earlier[l] -> apply(l, L) } \
  :: d_step { applied[l] -> confirm(l) } \
  :: d_step { l == 1 || !lowered -> poll(l) }

active proctype cluster() {
  do
  LEADER(0) LEADER(1)
  :: d_step { !read -> read = true; unchanged = WAIT }
  :: d_step { read && !unchanged -> takeover = true }
  :: d_step { takeover -> fallback = true }
  :: d_step {
       DEC(unchanged); DEC(since[0]); DEC(since[1]);
       DEC(limit[0]); DEC(limit[1]); DEC(window[0]); DEC(window[1])
     }
  :: assert(ONLY > 1 || !fallback || !window[0] && !window[1])
#ifdef W_TAKEOVER
  :: assert(!fallback || !written[1])
#endif
#ifdef W_OUTAGE
  :: assert(!window[0] || limit[0] > U - L)
#endif
  od
}
