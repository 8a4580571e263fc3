#!/bin/bash
# Checks register.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | two writers and a reader                               | -DWRITERS=2 -DREADERS=1 -DWRITES=2
-  | two writers, three writes                              | -DWRITERS=2 -DREADERS=0 -DWRITES=3
-  | three writers                                          | -DWRITERS=3 -DREADERS=0 -DWRITES=2
-  | a store is wiped: two writers                          | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DWIPE
-  | a store is wiped: writer and reader                    | -DWRITERS=1 -DREADERS=1 -DWRITES=2 -DWIPE
-  | a foreign store: writer and reader                     | -DWRITERS=1 -DREADERS=1 -DWRITES=2 -DFOREIGN
-  | ABC, AB, B: two writers                                | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DSHRINK
-  | ABC, AB, B: writer and reader                          | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DSHRINK
-  | A, AB, ABC: writer and reader                          | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DGROW
-  | replace C: writer and reader                           | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DREPLACE
-  | ABC, AB unfinished, AC: writer and reader              | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DDETOUR
-  | ABC, AB unfinished, AC: two writers                    | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DDETOUR
-  | one store: three writers and a reader                  | -DWRITERS=3 -DREADERS=1 -DWRITES=3 -DSINGLE
-  | the only store is wiped: two writers and a reader      | -DWRITERS=2 -DREADERS=1 -DWRITES=3 -DSINGLE -DWIPE
W  | a reader completes a write                             | -DWRITERS=1 -DREADERS=1 -DWRITES=2 -DWITNESS
W  | both changes finish                                    | -DWRITERS=1 -DREADERS=0 -DWRITES=1 -DWITNESS_CHANGE -DREPLACE
I9 | one store is a quorum                                  | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DM_QUORUM
I9 | the promise is not stored (P1)                         | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DM_PROMISE
I9 | the highest version wins, whatever its ballot (P1)     | -DWRITERS=3 -DREADERS=0 -DWRITES=2 -DM_BYVERSION
I9 | a late accept replaces a later version (P2)            | -DWRITERS=1 -DREADERS=1 -DWRITES=2 -DM_ORDER
I9 | a higher ballot counts as an acceptance (P2)           | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DM_ANYHIGHER
I9 | a ballot is reused after an unknown outcome (P3)       | -DWRITERS=1 -DREADERS=1 -DWRITES=2 -DM_REUSE
I9 | a refused write reports a conflict at once (P4)        | -DWRITERS=2 -DREADERS=0 -DWRITES=1 -DM_REFUSAL
I9 | a conflict reports an unconfirmed value (P4)           | -DWRITERS=2 -DREADERS=1 -DWRITES=1 -DM_NOREWRITE
I9 | a read returns the highest record without copy (P5)    | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_NOCOPY
I9 | a copy ignores the promise (P5)                        | -DWRITERS=2 -DREADERS=1 -DWRITES=2 -DM_COPYFORCE
I9 | no marker check, store wiped (P6)                      | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_MARKER -DWIPE
I9 | no marker check, stores changed (P6)                   | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_MARKER -DSHRINK
I9 | one write creates a record and counts (P7)             | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DM_CREATE -DWIPE
I9 | no rewrite between two removals (P9)                   | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_NOSWEEP -DSHRINK
I9 | no rewrite between two additions (P9)                  | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_NOSWEEP -DGROW
I9 | three stores to one in one step (P9)                   | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_JUMP
I9 | reads ignore the generation (P8)                       | -DWRITERS=2 -DREADERS=1 -DWRITES=1 -DM_FENCE -DSHRINK
I9 | records do not name their store (P10)                  | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_OWNER -DFOREIGN
I9 | a merged write keeps the old ballot (P11)              | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DM_MERGEBALLOT -DSINGLE
I9 | a merged write with two stores (P11)                   | -DWRITERS=1 -DREADERS=1 -DWRITES=1 -DM_MERGEANY -DGROW
I9 | a merged write creates the record (P7, P11)            | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DM_CREATE -DSINGLE -DWIPE
'
[ $full ] && rows="$rows
-  | large: A, AB, ABC: two writers                         | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DGROW
-  | large: replace C: two writers                          | -DWRITERS=2 -DREADERS=0 -DWRITES=2 -DREPLACE
-  | large: ABC, AB, B: two writers and a reader            | -DWRITERS=2 -DREADERS=1 -DWRITES=1 -DSHRINK
"
check register.pml "$rows" -E # a process that stops is a crash
