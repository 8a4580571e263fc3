/*
 * Takeover candidates that are not the voters (W1, W6). There are four voters. Node 0 leads term 1
 * and node 1 can win term 2. Heartbeats are not modeled: a leader may add or drop any other node
 * at any time, which covers every wrong verdict. Timers count down to 0.
 */
#define L 2
#define BIT(n) (1 << (n))
#ifdef M_NOMAJORITY
#define MAJORITY(s) true
#else
#define MAJORITY(s) (((s) & 1) + ((s) >> 1 & 1) + ((s) >> 2 & 1) + ((s) >> 3 & 1) >= 3)
#endif
#define DEC(t) t = (t > 0 -> t - 1 : 0)
#ifndef ONLY
#define ONLY 0
#endif
#define CHECK(i, ok) assert(ONLY != 0 && ONLY != i || (ok))

byte candidates = 15, owner; /* R */
bool fallback;
byte unchanged = L;          /* time until T2 holds */
byte moved;                  /* nodes in term 2 */
byte promise[4];             /* time until T1 holds */
byte window[2], required[2]; /* by leader; required is 0 before its first confirmed write */
byte sent[2];                /* candidates in a write that can still take effect */
byte overlap = L;            /* time for which W4 lets node 0 renew; runs from node 1's first window */
hidden byte set;

inline send(l, change) {
  sent[l] = (candidates ^ change) | BIT(l);
#if defined(M_DROPSENT)
  required[l] = (required[l] -> sent[l] : 0)
#elif !defined(M_ADDCONFIRMED)
  required[l] = (required[l] -> required[l] | sent[l] : 0)
#endif
}

inline apply(l) { candidates = sent[l]; owner = l; unchanged = L; sent[0] = 0; sent[1] = 0 }

/* Every node that follows l promises, except those in lost. */
inline poll(l, lost) {
  set = (l -> moved : 15 & ~moved) & ~(lost);
  promise[0] = (set & 1 -> L : promise[0]); promise[1] = (set & 2 -> L : promise[1]);
  promise[2] = (set & 4 -> L : promise[2]); promise[3] = (set & 8 -> L : promise[3]);
  if
  :: (required[l] & ~set) == 0 && MAJORITY(set) -> window[l] = L;
#ifdef WITNESS
     assert(set == 15 || unchanged > 0)
#endif
  :: else
  fi
}

#define LEADS(l) (!fallback && (l == 0 || moved))
#define TOWARD(l, n) \
  :: d_step { LEADS(l) && owner <= l && !sent[l] -> send(l, BIT(n)) } \
  :: d_step { LEADS(l) && required[l] -> poll(l, BIT(n) & ~BIT(l)) }
#define LEADER(l) TOWARD(l, 0) TOWARD(l, 1) TOWARD(l, 2) TOWARD(l, 3) \
  :: d_step { !fallback && sent[l] -> apply(l) } /* the response is lost */ \
  :: d_step { !fallback && sent[l] -> apply(l); required[l] = candidates; window[l] = L }
#define TAKEOVER(n) \
  :: d_step { candidates & BIT(n) && !unchanged && !promise[n] -> fallback = true }

active proctype cluster() {
  do
  LEADER(0) LEADER(1)
  TAKEOVER(0) TAKEOVER(1) TAKEOVER(2) TAKEOVER(3)
  :: moved = 14
#ifdef M_SELFADD
  :: d_step { !(candidates & 8) -> candidates = candidates | 8; unchanged = L; sent[0] = 0; sent[1] = 0 }
#endif
  :: d_step {
       DEC(unchanged); DEC(window[0]); DEC(window[1]);
       DEC(promise[0]); DEC(promise[1]); DEC(promise[2]); DEC(promise[3]);
       if :: required[1] -> DEC(overlap) :: else fi
     }
  :: d_step { CHECK(1, !fallback || !window[0] && !window[1]); CHECK(2, overlap || !window[0]) }
  od
}
