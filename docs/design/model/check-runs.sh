#!/bin/bash
# Checks runs.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-   | three holders and a clear                          | -DHOLDERS=3 -DCLEAR
-   | retries, a duplicate and a clear                   | -DTRIES=2 -DDUPLICATE -DCLEAR
-   | pauses, a duplicate and a clear                    | -DPAUSE -DDUPLICATE -DCLEAR
-   | two recoveries and a clear                         | -DLOSS=2 -DCLEAR
-   | the same for a scheduled time                      | -DLOSS=2 -DCLEAR -DSCHEDULED
-   | a cancel, a trigger, a duplicate and a clear       | -DCANCEL -DDUPLICATE -DCLEAR
-   | a skipped time, a trigger and a cancel             | -DSKIP -DCANCEL -DTRIES=2
-   | three holders, evictions and a clear               | -DEVICT -DHOLDERS=3 -DCLEAR
-   | evictions, a duplicate and a clear                 | -DEVICT -DDUPLICATE -DCLEAR
W   | an evicted time starts after a clear               | -DEVICT -DCLEAR -DONLY=26
W   | a canceled attempt succeeds before it stops        | -DCANCEL -DONLY=25
W   | a retry completes                                  | -DHOLDERS=3
W   | a time is cleared after a recovery, and retried    | -DLOSS=1 -DCLEAR -DSCHEDULED -DONLY=21
W   | a resumed job starts                               | -DPAUSE -DONLY=22
W   | accepted: a duplicate start follows a clear        | -DDUPLICATE -DCLEAR -DONLY=23
W   | accepted: a duplicate result pauses a resumed job  | -DDUPLICATE -DPAUSE -DONLY=24
I8  | a start does not read the lease (O1)               | -DM_NOLEASE
I8  | a completed key starts again (O2)                  | -DM_NOSKIP
I8  | a former holder starts (O2)                        | -DM_STARTFENCE
I8  | a former holder records its result (O3)            | -DM_FINISHFENCE
I8  | a result is accepted without its start (O3)        | -DLOSS=1 -DM_NOSTART
I8  | a cleared record accepts a result (O3)             | -DCLEAR -DM_CLEAREDRESULT
I8  | writes are not conditional (O4)                    | -DM_BLIND
I8  | a wiped store is read (O5, P6)                     | -DLOSS=1 -DM_NOROOT
I8  | a recovery does not pause runs (O5)                | -DLOSS=1 -DM_TRUSTRUNS
I8  | a resume covers later recoveries (O5)              | -DLOSS=2 -DM_RESUMEALL
I8  | a damaged bucket counts as empty (O5)              | -DLOSS=1 -DM_DAMAGED
I8  | a bucket is reset before its job pauses (O5)       | -DLOSS=1 -DM_RESETFIRST
I8  | a time before the recovery needs no clear (O5)     | -DLOSS=1 -DSCHEDULED -DM_NOCUTOFF
I8  | a clear from before the recovery counts (O5)       | -DLOSS=1 -DSCHEDULED -DCLEAR -DM_OLDCLEAR
I10 | a paused job starts (O5)                           | -DPAUSE -DM_NOPAUSE
I10 | the job register is read before the record (O5)    | -DPAUSE -DM_JOBFIRST
I10 | a damaged job register counts as empty (O5)        | -DPAUSE -DM_JOBDAMAGED
I10 | the result is written before the pause (O5)        | -DPAUSE -DM_RESULTFIRST
I10 | a repeated result pauses the job again (O5)        | -DPAUSE -DDUPLICATE -DM_REPAUSE
I8  | a clear deletes the record (O6)                    | -DCLEAR -DM_DELETE
I8  | a token reuses a number after a clear (O6)         | -DCLEAR -DTRIES=2 -DDUPLICATE -DM_RENUMBER
I8  | a running attempt is cleared (O6)                  | -DCLEAR -DM_CLEARHELD
I11 | a skipped time is caught up (O7)                   | -DSKIP -DM_CATCHUP
I11 | a canceled key is retried (O8)                     | -DCANCEL -DM_NOCANCEL
I11 | a failure replaces a cancel (O8)                   | -DCANCEL -DM_FAILCANCELED
I11 | the queue is emptied after the cancel (O8)         | -DCANCEL -DM_QUEUELAST
I11 | a removed trigger starts (O9)                      | -DCANCEL -DM_NOQUEUE
I8  | an eviction leaves no time (O10)                   | -DEVICT -DM_FORGETTIME
I8  | an eviction leaves no token (O10)                  | -DEVICT -DHOLDERS=3 -DCLEAR -DM_FORGETTOKEN
I8  | a holder evicts its own record (O10)               | -DEVICT -DCLEAR -DDUPLICATE -DM_EVICTOWN
'
check runs.pml "$rows" -E
