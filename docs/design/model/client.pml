/* Spin model of client requests (protocol.md, sections 2 and 3, W7 and W8; S45 to S55 in
 * protocol-rationale.md). Run it with check-client.sh.
 *
 * By default the model follows the specification. Each mutation (-DM_x) disables or weakens one
 * rule, and the comment next to it describes the faulty behavior. WITHDRAW, TRANSFER and BREAK
 * enable those requests. COOL enables release with a cooldown, which is not part of the protocol
 * (S50). FORGE adds a client that reclaims with tokens it was never granted (S80).
 *
 * Time works as in authority.pml. The authority is the atomic table of delegation.pml, with one
 * name. A leader change loses the deadlines, waiters and other leader state. The deposed leader may
 * renew from its old table for another L. A takeover loses the table, allows reclaims and starts a
 * grace period. Failback is one step and keeps the lease.
 *
 * There are two clients, each with two message slots. A slot holds a request or a success response.
 * A message can be lost or delayed indefinitely, even after its sender stops. A duplicate occupies
 * the second slot. A rejection arrives immediately or is lost. Each client has two attempt IDs, and
 * reuses one only when nothing refers to it. The leader's record of withdrawn attempts can be lost
 * at any time, so the model omits it.
 */
#ifndef L
#define L    1                     /* authority lease */
#endif
#ifndef TTL
#define TTL  2
#endif
#ifndef FD
#define FD   1                     /* the first deadline of a grant that waited: min(TTL, 5 s) */
#endif
#ifndef CD
#define CD   2                     /* cooldown */
#endif
#ifndef HALF
#define HALF ((TTL+1)/2)
#endif
#ifndef EMAX
#define EMAX 1                     /* epochs: 1 raft, 2 fallback, 3 raft again, 4 fallback */
#endif
#ifndef LEADERS
#define LEADERS 255                /* leader changes; 255 means unlimited */
#endif
#ifndef GRANTS
#define GRANTS 3                   /* total grants */
#endif
#ifndef ATT1
#define ATT1 2                     /* attempts of client 1 */
#endif
#ifndef ATT2
#define ATT2 1                     /* attempts of client 2 */
#endif
#ifdef BFS
#define hidden
#endif
hidden byte x, y, z; hidden int u;

#ifndef ONLY
#define ONLY 0
#endif
#if ONLY == 0 || ONLY == 2
#define I2(p) assert(p);
#else
#define I2(p)
#endif
#if ONLY == 0 || ONLY == 3
#define I3(p) assert(p);
#else
#define I3(p)
#endif
#if ONLY == 0 || ONLY == 4
#define I4(p) assert(p);
#else
#define I4(p)
#endif
#if ONLY == 0 || ONLY == 5
#define I5(p) assert(p);
#else
#define I5(p)
#endif
#if ONLY == 0 || ONLY == 6         /* a cooldown never ends early, and no request extends it */
#define I6(p) assert(p);
#else
#define I6(p)
#endif
/* an orphan's deadline grows only when the leader or authority changes */
#if ONLY == 0 || ONLY == 7
#define I7(p) assert(p);
#else
#define I7(p)
#endif
#define DEC(v) if :: v > 0 -> v-- :: else fi

/* Rules that mutations disable. */
#ifdef M_HALF             /* a grant is confirmed only if less than half of the TTL remains (S45) */
#define MUSTCONFIRM(c,f) (fa[c] < HALF)
#elif defined(M_NOCONFIRM)
#define MUSTCONFIRM(c,f) 0
#else
#define MUSTCONFIRM(c,f) ((f) || fa[c] < HALF)
#endif
#ifdef M_FLAG               /* the response to a retry does not say that the request waited (S45) */
#define WAITED 0
#else
#define WAITED unc
#endif
#ifdef M_UNCONF                    /* an unconfirmed grant can be reclaimed (S46) */
#define MAYRECLAIM(c) ((st[c] == HOLD && valid[c]) || (st[c] == CONF && fa[c]))
#else
#define MAYRECLAIM(c) (st[c] == HOLD && valid[c])
#endif
#ifdef M_SENT                      /* a grant counts from the last retry (S40) */
#define RETRY(c) fa[c] = TTL
#else
#define RETRY(c) skip
#endif
#ifdef M_BYHOLDER                  /* a retry is recognized by its session (S21) */
#define MATCH(c,a) (th == c && !co)
#elif defined(M_COUNTER)    /* two processes share a session and use sequential attempt IDs (S52) */
#define MATCH(c,a) (th && ta == a)
#else
#define MATCH(c,a) (th == c && ta == a)
#endif
#ifdef M_NOPROOF                   /* a reclaim needs no proof of the grant (S80) */
#define PROVES(t) 1
#elif defined(M_PROOFNAME)         /* a proof covers the name but not the token (S81) */
#define PROVES(t) (fp != 0)
#else
#define PROVES(t) (fp == t)
#endif
#ifdef M_W4
#define W4 TTL
#else
#define W4 (L+TTL)
#endif
#ifdef M_XFGRACE                   /* a transfer ignores the rules for new grants (S49) */
#define MAYXFER SERVES
#else
#define MAYXFER MAYGRANT
#endif
#ifdef M_BREAKANY                  /* Break carries no token (S51) */
#define BREAKS (th == 1 || th == 2)
#else
#define BREAKS (th && tt == bk)
#endif
#ifdef M_COOLTTL                   /* a cooldown changes only the lease's TTL (S50) */
#define COOLHOLDER c
#define COOLATTEMPT ta
#else
#define COOLHOLDER 3
#define COOLATTEMPT 0
#endif
#if defined(M_COOLTTL) || defined(M_COOLTOKEN)     /* a cooldown keeps the token (S50) */
#define COOLTOKEN tt
#else
#define COOLTOKEN newtok
#endif

/* The lease table (in Raft or in the shard) and the leader's in-memory state. */
#define RAFT 0
#define FALL 1
bit  mode; byte ep = 1, ctr = 1, gb = GRANTS;
bit  gd = 1, closed; byte gr;      /* fallback */
byte th, tt, ta;                   /* holder (0 none, 3 cooldown, 4 forger), token, attempt */
bit  co, br;                       /* in cooldown, broken */
byte ddl; bit unc;                 /* leader: deadline; the grant waited and is unconfirmed */
byte wc[2], wa[2];                 /* leader: wait queue (client, attempt) */
byte xp;                           /* leader: token of an expiry that is decided but not applied */
byte ow, oh, ot;           /* deposed leader: window left (1 means about to close), holder, token */
byte lc = LEADERS;
byte lasttok;                      /* the greatest token granted */
#define newtok (ep*8 + ctr)
#define SERVES   1
#define MAYGRANT (mode == RAFT || gd)

/* the clients */
#define IDLE 0
#define ACQUIRING  1               /* the outcome of its attempt is unknown */
#define CONF 2                     /* granted, still to be confirmed */
#define HOLD 3
#define TRANSFERRING 4             /* M_CONTINUE: sent a transfer and resumes if it is rejected */
byte st[3], at[3], fa[3];          /* state, attempt, TTL left since the attempt was first sent */
byte valid[3], tk[3];              /* remaining validity in ticks, token */
byte ab[3];                        /* attempts made */
byte maxtok, maxholder;
byte og;                           /* deadline as last set by the authority or an active holder */
#ifdef BREAK
byte bk, bt, bb = 1;               /* token of the Break in flight, intended token, breaks left */
#define BROKEN(t) (bt == t)
#else
#define BROKEN(t) 0
#endif

/* Message kinds and their arguments. */
#define ACQ 1                      /* attempt */
#define WDR 2                      /* attempt */
#define REN 3                      /* token */
#define REL 4                      /* token, cooldown or not */
#define XFR 5                      /* token; to the other client's waiter */
#define RCL 6                      /* token, epoch */
#define GRA 7                      /* response "granted": attempt, token, waited */
#define ACK 8                      /* response "renewed": token */
#define REJ 9                      /* M_CONTINUE: response "no such waiter": token */
byte k[4], p[4], q[4], g[4];       /* per slot: kind, two arguments, validity left or waited flag */
#define S0(c) (2*(c)-2)
#define S1(c) (2*(c)-1)
#define MAXATT(c) (c == 1 -> ATT1 : ATT2)
#define FREESLOT(c) (k[S0(c)] == 0 || k[S1(c)] == 0)
#define REFERS(s,a) ((k[s] == ACQ || k[s] == WDR || k[s] == GRA) && p[s] == a)
#define WAITS(i,c,a) (wc[i] == c && wa[i] == a)
#ifdef M_COUNTER
#define UNUSED(c,a) (a == 1)
#else
#define UNUSED(c,a) (!REFERS(S0(c),a) && !REFERS(S1(c),a) && !(th == c && ta == a) && !WAITS(0,c,a) && !WAITS(1,c,a))
#endif
#define INFLIGHT(s,t) ((k[s] == REN || k[s] == RCL || k[s] == ACK) && p[s] == t)
#define INUSE(c) ((st[c] >= CONF && tk[c] == tt) || (st[c] == ACQUIRING && at[c] == ta) || INFLIGHT(S0(c),tt) || INFLIGHT(S1(c),tt))

#if WITNESS == 1                   /* a grant that waited longer than its TTL is usable */
#define GOOD (valid[2] == TTL && tk[2] == 10 && wl)
#elif WITNESS == 2                 /* the successor learns of a transfer from a new leader */
#define GOOD (valid[2] && tk[2] == 10 && xf == 2)
#elif WITNESS == 3                 /* a late Acquire after its Withdraw: an orphan */
#define GOOD (th == 1 && st[1] == IDLE && k[0] == 0 && k[1] == 0 && wd == 2 && ddl)
#elif WITNESS == 4          /* a cooldown survives a leader change, then the waiter gets the name */
#define GOOD (valid[2] && wcool == 2)
#elif WITNESS == 5              /* the name of a broken lease is granted again after its deadline */
#define GOOD (valid[2] && bt == 9 && tk[2] == 10)
#elif WITNESS == 6                 /* lease and token kept: raft, fallback, raft */
#define GOOD (mode == RAFT && ep == 3 && valid[1] && tk[1] == 9 && th == 1 && ddl == TTL)
#elif WITNESS == 7                 /* a retry gets the original token from a new leader */
#define GOOD (valid[1] && tk[1] == 9 && rp == 2)
#endif
#ifdef WITNESS
byte xf, wd, wcool, rp, wl;            /* ghost variables, used only by witnesses */
#define G(s) s
#else
#define G(s) skip
#endif

#define KEY(s) (((k[s]*64 + p[s])*64 + q[s])*8 + g[s])
#define SWAP(v,s,t) u = v[s]; v[s] = v[t]; v[t] = u
inline norm(C_) {                  /* sort a client's slots, since their order is irrelevant */
  if :: KEY(S0(C_)) < KEY(S1(C_)) ->
       SWAP(k,S0(C_),S1(C_)); SWAP(p,S0(C_),S1(C_)); SWAP(q,S0(C_),S1(C_)); SWAP(g,S0(C_),S1(C_)); u = 0
     :: else fi
}
inline wipe(S_) { k[S_] = 0; p[S_] = 0; q[S_] = 0; g[S_] = 0; norm(S_/2+1) }
inline send(C_, K_, P_, Q_, G_) {
  y = (k[S0(C_)] == 0 -> S0(C_) : S1(C_));
  k[y] = K_; p[y] = P_; q[y] = Q_; g[y] = G_; norm(C_)
}
inline nolease() { th = 0; tt = 0; ta = 0; co = 0; br = 0; ddl = 0; unc = 0; og = 0 }
inline noq() { wc[0] = 0; wa[0] = 0; wc[1] = 0; wa[1] = 0; unc = 0; xp = 0 }
inline grant(C_, A_, D_, U_) {
  gb--; th = C_; tt = newtok; ctr++; ta = A_; co = 0; br = 0; ddl = D_; unc = U_; lasttok = tt; og = D_;
  closed = (mode == FALL)
}
inline hold(C_, W_) {
  if :: W_ > valid[C_] -> valid[C_] = W_ :: else fi;
  st[C_] = HOLD;
  I3(tk[C_] > maxtok || (tk[C_] == maxtok && C_ == maxholder))
  maxtok = tk[C_]; maxholder = C_;
  I2(!(valid[1] && valid[2]))
}
inline idle(C_) { st[C_] = IDLE; at[C_] = 0; fa[C_] = 0; valid[C_] = 0; tk[C_] = 0 }
inline dequeue(I_) {
  if :: I_ == 0 -> wc[0] = wc[1]; wa[0] = wa[1] :: else fi;
  wc[1] = 0; wa[1] = 0
}
/* Grant the name to the waiter at position I_. The response may be lost. */
inline grant_waiter(I_) {
  x = wc[I_]; z = wa[I_]; dequeue(I_);
  grant(x, z, (mode == RAFT -> FD : TTL), 1);
  if :: FREESLOT(x) -> send(x, GRA, z, tt, 1) :: else fi
}

proctype table() {
end: do
  /* a waiter is granted the name */
  :: d_step { MAYGRANT && th == 0 && wc[0] && gb -> grant_waiter(0) }
  /* expiry: decided, applied */
#ifdef COOL
  :: d_step { mode == RAFT && th && ddl == 0 && xp == 0 -> xp = tt }
  :: d_step { xp ->
       if :: th && tt == xp ->
            I6(!(co && ddl))
            G(wcool = (wcool == 1 && co -> 2 : wcool));
            nolease()
          :: else fi; xp = 0 }
  :: d_step { mode == FALL && th && ddl == 0 -> nolease() }
#else                /* one step: without cooldowns, any op in between would end the lease anyway */
  :: d_step { th && ddl == 0 -> nolease() }
#endif
  /* a waiter's stream ends */
  :: d_step { wc[0] -> dequeue(0) }
  :: d_step { wc[1] -> dequeue(1) }
  /* leader change */
  :: d_step { mode == RAFT && ow <= 1 && lc -> if :: lc < 255 -> lc-- :: else fi;
       ow = L+1; oh = (co -> 0 : th); ot = (co -> 0 : tt); ddl = (th -> (co -> L+CD : W4) : 0); noq(); og = ddl;
       G(rp = (rp == 0 && th == 1 && st[1] == ACQUIRING -> 1 : rp)); G(wcool = (co -> 1 : wcool)); G(xf = (xf == 1 -> 2 : xf)) }
  /* takeover, end of the grace period, failback */
  :: d_step { mode == RAFT && ow <= 1 && ep < EMAX ->
       mode = FALL; ep++; ctr = 1; gd = 0; gr = TTL; closed = 0; nolease(); noq(); ow = 0; oh = 0; ot = 0 }
  :: d_step { mode == FALL && !gd && gr == 0 -> gd = 1 }
  :: d_step { mode == FALL && gd && ep < EMAX -> mode = RAFT; ep++; ctr = 1; closed = 0; ddl = (th -> (co -> CD : TTL) : 0); noq(); og = ddl }
#ifdef HANDOVER                    /* section 8 */
  :: d_step { mode == RAFT && ow <= 1 && ep < EMAX ->
       mode = FALL; ep++; ctr = 1; gd = 1; gr = 0; closed = 0; ddl = (th -> (co -> CD : TTL) : 0); noq(); og = ddl; ow = 0; oh = 0; ot = 0 }
#endif
#ifdef BREAK
  :: d_step { bb && (th == 1 || th == 2) -> bb--; bk = tt; bt = tt }
  :: d_step { bk && BREAKS -> br = 1; bk = 0 }
  :: d_step { bk -> bk = 0 }
#endif
  od
}

/* Deliver or lose the message in slot s. */
proctype wire(byte s; byte c) {
end: do
  :: d_step { k[s] -> wipe(s) }
  /* An Acquire is a retry, is granted immediately, or is queued. Rejections and retries of a
   * waiting attempt change nothing.
   */
  :: d_step { k[s] == ACQ && MATCH(c,p[s]) ->
#ifdef M_RETRYEXTENDS
       if :: ddl < TTL -> ddl = TTL :: else fi;
#endif
       I6(!co)
       G(rp = (rp == 1 && c == 1 -> 2 : rp));
       k[s] = GRA; q[s] = tt; g[s] = WAITED; norm(c) }
  :: d_step { k[s] == ACQ && MAYGRANT && th == 0 && wc[0] == 0 && gb -> grant(c, p[s], TTL, 0); k[s] = GRA; q[s] = tt; g[s] = 0; norm(c);
       G(wd = (wd == 1 && c == 1 && at[1] == 0 -> 2 : wd)) }
  :: d_step { k[s] == ACQ && (th || wc[0]) && !MATCH(c,p[s]) && wc[1] == 0 && !WAITS(0,c,p[s]) ->
       y = (wc[0] -> 1 : 0); wc[y] = c; wa[y] = p[s]; wipe(s) }
#ifdef WITHDRAW
  :: d_step { k[s] == WDR ->
       if :: WAITS(0,c,p[s]) -> dequeue(0)
          :: else -> if :: WAITS(1,c,p[s]) -> dequeue(1) :: else fi
       fi;
       if :: th == c && ta == p[s] -> I6(!co) nolease() :: else fi;
       G(wd = (wd == 0 && c == 1 -> 1 : wd));
       wipe(s) }
#endif
  /* Renew: the serving authority, or the deposed leader */
  :: d_step { k[s] == REN && th == c && tt == p[s] && !br && (mode == FALL || (ddl && xp != tt)) ->
       I6(!co)
       if :: ddl < TTL -> ddl = TTL :: else fi; unc = 0; og = ddl; k[s] = ACK; norm(c) }
  :: d_step { k[s] == REN && ow && oh == c && ot == p[s] -> k[s] = ACK; norm(c) }
  :: d_step { k[s] == REN && (mode == RAFT || gd) && (th != c || tt != p[s] || br || (mode == RAFT && (ddl == 0 || xp == tt))) ->
       I4(!(valid[c] && tk[c] == p[s]) || BROKEN(p[s]))
       if :: (st[c] == HOLD || st[c] == CONF) && tk[c] == p[s] -> idle(c) :: else fi; wipe(s) }
  /* Reclaim */
  :: d_step { k[s] == RCL && mode == FALL && q[s] == ep && !closed && p[s] < ep*8 && !br &&
              (th == 0 || tt < p[s] || (th == c && tt == p[s])) ->
       I5(!(th == 0 && p[s] < lasttok)) I6(!co)
       th = c; if :: tt != p[s] -> ta = 0 :: else fi; tt = p[s]; ddl = TTL; unc = 0; og = ddl; k[s] = ACK; q[s] = 0; norm(c) }
  /* Release */
  :: d_step { k[s] == REL && th == c && tt == p[s] ->
       I6(!co)
       if :: q[s] -> th = COOLHOLDER; ta = COOLATTEMPT; tt = COOLTOKEN; ctr++; ddl = CD; co = 1; br = 0; unc = 0; og = ddl
          :: else -> nolease()
       fi; wipe(s) }
#ifdef TRANSFER
  :: d_step { k[s] == XFR && th == c && tt == p[s] && MAYXFER && (wc[0] == 3-c || wc[1] == 3-c) && gb ->
       wipe(s);
       if :: wc[0] == 3-c -> grant_waiter(0) :: else -> grant_waiter(1) fi;
#ifdef M_XFGRACE
       closed = (gd && mode == FALL);
#endif
       G(xf = (xf == 0 -> 1 : xf)) }
#ifndef M_CONTINUE
  :: d_step { k[s] == XFR && th == c && tt == p[s] && !(MAYXFER && (wc[0] == 3-c || wc[1] == 3-c)) -> nolease(); wipe(s) }
#else
  :: d_step { k[s] == XFR && th == c && tt == p[s] && wc[0] != 3-c && wc[1] != 3-c ->
#ifdef DUP                 /* the network duplicated the request, and one copy is still in flight */
       if :: st[c] == TRANSFERRING && tk[c] == p[s] -> hold(c, fa[c]); fa[c] = 0 :: else fi
#else
       k[s] = REJ; norm(c)
#endif
     }
  /* the deposed leader, which has no waiters */
  :: d_step { k[s] == XFR && ow && wc[0] != 3-c && wc[1] != 3-c -> k[s] = REJ; norm(c) }
  :: d_step { k[s] == REJ -> if :: st[c] == TRANSFERRING && tk[c] == p[s] -> hold(c, fa[c]); fa[c] = 0 :: else fi; wipe(s) }
#endif
#endif
  /* responses */
  :: d_step { k[s] == GRA ->
       if :: st[c] == ACQUIRING && at[c] == p[s] ->
            tk[c] = q[s];
            G(wl = (c == 2 && g[s] && fa[c] == 0));
            if :: MUSTCONFIRM(c, g[s]) -> st[c] = CONF
               :: else -> x = fa[c]; fa[c] = 0;
#ifdef M_NOCONFIRM
                          x = TTL;
#endif
                          hold(c, x)
            fi
          :: else fi; wipe(s) }
  :: d_step { k[s] == ACK ->
       if :: st[c] == HOLD && valid[c] && tk[c] == p[s] -> hold(c, g[s])
          :: else ->
            if :: st[c] == CONF && tk[c] == p[s] && g[s] -> fa[c] = 0; hold(c, g[s]) :: else fi
       fi; wipe(s) }
  od
}

proctype client(byte c) {
end: do
  /* The clients are symmetric, so client 1 makes the first attempt. */
  :: d_step { st[c] == IDLE && ab[c] < MAXATT(c) && UNUSED(c,1) && FREESLOT(c) && (c == 1 || ab[1]) ->
       ab[c]++; st[c] = ACQUIRING; at[c] = 1; fa[c] = TTL; send(c, ACQ, 1, 0, 0) }
  :: d_step { st[c] == IDLE && ab[c] < MAXATT(c) && !UNUSED(c,1) && UNUSED(c,2) && FREESLOT(c) && (c == 1 || ab[1]) ->
       ab[c]++; st[c] = ACQUIRING; at[c] = 2; fa[c] = TTL; send(c, ACQ, 2, 0, 0) }
  :: d_step { st[c] == ACQUIRING && FREESLOT(c) -> RETRY(c); send(c, ACQ, at[c], 0, 0) }
  /* The client withdraws its attempt or crashes. */
#ifdef WITHDRAW
  :: d_step { (st[c] == ACQUIRING || st[c] == CONF) && FREESLOT(c) -> send(c, WDR, at[c], 0, 0);
#ifndef M_WITHDRAWN           /* with M_WITHDRAWN, the client still accepts a late response (S47) */
       idle(c)
#endif
     }
#endif
  :: d_step { st[c] == ACQUIRING || st[c] == CONF -> idle(c) }
  /* renew or confirm */
  :: d_step { (st[c] == HOLD || st[c] == CONF) && FREESLOT(c) -> send(c, REN, tk[c], 0, TTL) }
  /* reclaim */
  :: d_step { mode == FALL && MAYRECLAIM(c) && tk[c] < ep*8 && FREESLOT(c) -> send(c, RCL, tk[c], ep, TTL) }
  /* release, possibly duplicated */
  :: d_step { st[c] == HOLD && FREESLOT(c) -> send(c, REL, tk[c], 0, 0); if :: FREESLOT(c) -> send(c, REL, tk[c], 0, 0) :: else fi;
#if defined(M_REUSE)               /* the client reuses the attempt (S47) */
       x = at[c]; valid[c] = 0; tk[c] = 0; st[c] = ACQUIRING; fa[c] = 0
#elif !defined(M_RELKEEP)          /* with M_RELKEEP, the client keeps using the lease (S13) */
       idle(c)
#endif
     }
#ifdef COOL
  :: d_step { st[c] == HOLD && FREESLOT(c) -> send(c, REL, tk[c], 1, 0); if :: FREESLOT(c) -> send(c, REL, tk[c], 1, 0) :: else fi; idle(c) }
#endif
#ifdef TRANSFER
#ifndef M_CONTINUE
  :: d_step { st[c] == HOLD && FREESLOT(c) -> send(c, XFR, tk[c], 0, 0); if :: FREESLOT(c) -> send(c, XFR, tk[c], 0, 0) :: else fi;
#ifndef M_XFKEEP                   /* with M_XFKEEP, the client keeps using the lease (W8) */
       idle(c)
#endif
     }
#else                       /* the holder sends one copy and resumes after "no such waiter" (S48) */
  :: d_step { st[c] == HOLD && FREESLOT(c) -> send(c, XFR, tk[c], 0, 0);
#ifdef M_TWO
       if :: FREESLOT(c) -> send(c, XFR, tk[c], 0, 0) :: else fi;
#endif
       st[c] = TRANSFERRING; fa[c] = valid[c]; valid[c] = 0 }
#endif
#endif
  od
}

#ifdef FORGE
/* The forger sees every token, but no other client's session or proof. It may once acquire and
 * release the name, and keeps that proof. Replaying it revives the forger's own lease, so I5 is not
 * asserted for it. It must never displace the holder or keep it from reclaiming.
 */
byte fp;                           /* the token for which the forger has a proof */
#define MAYFORGE(t) (mode == FALL && !closed && t > 0 && t < ep*8 && PROVES(t) && (th == 0 || tt < t))
inline forge(T_) {
  nolease(); th = 4; tt = T_; ddl = TTL; og = ddl;
  I4(!(valid[1] && tk[1] <= tt) && !(valid[2] && tk[2] <= tt))
}
proctype forger() {
end: do
  :: d_step { fp == 0 && MAYGRANT && th == 0 && wc[0] == 0 && gb -> grant(4, 0, TTL, 0); fp = tt; nolease() }
  :: d_step { MAYFORGE(fp) -> forge(fp) }
  :: d_step { MAYFORGE(lasttok) -> forge(lasttok) }
  :: d_step { MAYFORGE(lasttok+1) -> forge(lasttok+1) }
  :: d_step { th == 4 -> nolease() }
  od
}
#define FORGER run forger()
#else
#define FORGER skip
#endif

inline age(C_) {
  DEC(fa[C_]);
  if :: valid[C_] == 1 -> idle(C_) :: valid[C_] > 1 -> valid[C_]-- :: else fi;
#ifdef M_CONTINUE
  if :: st[C_] == TRANSFERRING && fa[C_] == 0 -> idle(C_) :: else fi
#endif
}
inline old(S_) {
  if :: k[S_] == REN || k[S_] == RCL || k[S_] == ACK -> DEC(g[S_]);
       if :: k[S_] == ACK && g[S_] == 0 -> wipe(S_) :: else fi
     :: else fi
}
proctype clock() {
end: do
  :: d_step {
#ifdef WITNESS
       assert(!(GOOD));
#endif
       if :: (th == 1 || th == 2) && ddl && !INUSE(th) -> I7(ddl <= og) :: else fi;
       DEC(ddl); og = ddl; DEC(gr); DEC(ow);
       if :: ow == 0 -> oh = 0; ot = 0 :: else fi;
       age(1); age(2); old(1); old(0); old(3); old(2); norm(1); norm(2) }
  od
}
init { atomic { run table(); run wire(0,1); run wire(1,1); run wire(2,2); run wire(3,2); run client(1); run client(2); run clock(); FORGER } }
