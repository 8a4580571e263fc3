/* Bootstrap and recovery when R can be deleted (protocol section 7a). Two nodes without disks.
   There are no clocks or shards: the simulator checks the takeover that follows a recovery.
   I1: no node overwrites another cluster's R. I3: only one cluster ever serves, and a recovery
   starts above every epoch that was served. Here every change of the epoch needs a backup. */
#ifndef ONLY
#define ONLY 0
#endif
#define CHECK(i, ok) assert((ONLY != 0 && ONLY != i) || (ok))
#define WRITES 4

byte cluster, epoch, version, nonce; /* R; version 0 if it is missing */
byte backupCluster, backupEpoch;
byte servedCluster, servedEpoch, writes;

active [2] proctype node() {
  byte c, e, v, n;
end:
  do
  :: atomic { c = cluster; e = epoch; v = version; n = nonce };
     if
     :: v == 0 ->
#ifndef M_NOBACKUP
        if :: backupCluster != 0 -> goto end :: else fi;
#endif
        atomic { /* the bootstrap CAS, after any delay */
          if
          :: version == 0 && writes < WRITES -> writes++; cluster = writes; epoch = 1; version = 1; nonce = writes
          :: else
          fi
        }
     :: v != 0 -> skip /* crash */
     :: v != 0 ->
#ifdef M_SERVEFIRST
        if :: backupCluster == 0 -> goto serve :: skip fi;
#endif
#ifndef M_NOBACKUP
        atomic {
          if
          :: backupCluster == 0 || backupCluster == c && backupEpoch <= e -> backupCluster = c; backupEpoch = e
#ifdef M_ANYROOT
          :: backupCluster != 0 && backupCluster != c
#endif
          :: else -> goto end
          fi
        };
#endif
serve:  atomic {
          CHECK(3, servedCluster == 0 || servedCluster == c);
          CHECK(9, ONLY != 9 || v < 100);
          servedCluster = c; servedEpoch = (e > servedEpoch -> e : servedEpoch)
        };
        atomic { /* a CAS that raises the epoch, after any delay */
#ifdef M_VERSIONONLY
          n = nonce;
#endif
          if
          :: version == v && nonce == n && writes < WRITES ->
             CHECK(1, cluster == c); writes++; epoch = e + 1; version++; nonce = writes
          :: else
          fi
        }
     fi
  od
}

active proctype operator() {
  atomic { cluster = 0; epoch = 0; version = 0; nonce = 0 };
end:
  atomic { backupCluster != 0 -> backupEpoch = backupEpoch + 2 };
endRoot:
  atomic {
    version == 0 -> CHECK(3, backupEpoch > servedEpoch);
    cluster = backupCluster; epoch = backupEpoch; version = 100; nonce = 100
  }
}
