/* Initialization, bootstrap and recovery (protocol section 7a, and P12). Two nodes without disks.
   There are no clocks or shards: the simulator checks the takeover that follows a recovery.
   A script runs init at any time. Once, R is deleted or the whole arbiter is wiped.
   I3: only one cluster ever serves, and a recovery starts above every epoch that was served.
   The saved copy of R may lag by LAG epochs, which stands for fewer than 2^10. */
#ifndef ONLY
#define ONLY 0
#endif
#define CHECK(i, ok) assert((ONLY != 0 && ONLY != i) || (ok))
#define WRITES 4
#define LAG 1

byte marker, ids;                    /* the arbiter's ID, or 0; the nodes require the first one */
byte cluster, epoch, version, nonce; /* R: missing if version is 0, and unclaimed if epoch is 0 */
byte savedCluster, savedEpoch;
byte servedCluster, servedEpoch, writes;

#ifdef M_ANYID
#define VOTES (marker != 0)
#else
#define VOTES (marker == 1)
#endif
#ifdef M_CREATE
#define USABLE true
#else
#define USABLE (version != 0)
#endif

active [2] proctype node() {
  byte c, e, v, n;
end:
  do
  :: atomic { VOTES && USABLE -> c = cluster; e = epoch; v = version; n = nonce };
     atomic {
       if
       :: e > 0 ->
          CHECK(3, servedCluster == 0 || servedCluster == c);
          CHECK(9, ONLY != 9 || v < 100);
          servedCluster = c; servedEpoch = (e > servedEpoch -> e : servedEpoch);
          if :: e > savedEpoch -> savedCluster = c; savedEpoch = e :: e <= savedEpoch + LAG fi
       :: else
       fi
     };
     atomic { /* a CAS that claims R or raises the epoch, after any delay */
#ifdef M_VERSIONONLY
       n = nonce;
#endif
       if
       :: version == v && nonce == n && writes < WRITES ->
          CHECK(1, marker <= 1); /* no node writes another arbiter's R */
          writes++; cluster = (e == 0 -> writes : c); epoch = e + 1; version++; nonce = writes
       :: else
       fi
     }
  od
}

inline unclaimed() { cluster = 0; epoch = 0; version = 1; nonce = 50 + ids }

active proctype script() {
end:
  do
  :: atomic { marker == 0 -> ids++; unclaimed(); marker = ids }
#ifdef M_REPAIR
  :: atomic { marker != 0 && version == 0 -> unclaimed() }
#endif
  od
}

active proctype operator() {
  atomic { marker != 0 -> cluster = 0; epoch = 0; version = 0; nonce = 0; if :: marker = 0 :: skip fi };
end:
  atomic {
    savedCluster != 0 && epoch == 0 ->
    marker = 1; cluster = savedCluster; version = 100; nonce = 100;
#ifdef M_NEXTEPOCH
    epoch = savedEpoch + 1;
#else
    epoch = savedEpoch + LAG + 1;
#endif
    CHECK(3, epoch > servedEpoch)
  }
}
