#!/bin/bash
# Checks ephemeral.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | a new node takes over from two leaders                |
W  | the takeover succeeds                                 | -DW_TAKEOVER
W  | promises outlast the window of a write                | -DW_OUTAGE
I1 | promises have no limit (S100)                         | -DM_NOLIMIT
I1 | the limit counts from the response (S100)             | -DM_RESPONSE
I1 | the limit counts from an unconfirmed write (S100)     | -DM_UNCONFIRMED
I1 | a lower limit applies only once confirmed (S100)      | -DM_LOWERLATE
I1 | a leader inherits a window (S100)                     | -DM_INHERIT
I1 | the new node waits only for L (S101)                  | -DM_WAITL
I1 | the new node waits one tick too little (S101)         | -DM_WAITSHORT
'
check ephemeral.pml "$rows"
