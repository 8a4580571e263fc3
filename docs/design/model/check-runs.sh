#!/bin/bash
# Checks runs.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | three holders of one key                              |
-  | the table is lost and recovered                       | -DLOSS
-  | the records alone are deleted                         | -DDELETE
-  | the records are restored                              | -DRESTORE
W  | a retry completes                                     |
I8 | a completed key starts again (O2)                     | -DM_NOSKIP
I8 | a former holder starts (O2)                           | -DM_STARTFENCE
I8 | a former holder records its result (O3)               | -DM_FINISHFENCE
I8 | writes are not conditional (O4)                       | -DM_BLIND
I8 | a recovery does not record the loss (O5)              | -DLOSS -DM_NOMARK
I8 | missing records are trusted (O6)                      | -DDELETE -DM_NOUSED
I8 | R is read before the record (O5)                      | -DLOSS -DM_ROOTFIRST
I8 | versions below the floor are trusted (O9)             | -DRESTORE -DM_NOFLOOR
I8 | the version is raised before the mark (O9)            | -DRESTORE -DM_RAISEFIRST
I8 | a success is refused after its start was lost (O11)   | -DLOSS -DM_NEEDSTART
'
check runs.pml "$rows"
