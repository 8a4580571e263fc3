#!/bin/bash
# Checks runs.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | three holders of one key                              |
W  | a retry completes                                     |
I8 | a completed key starts again (O2)                     | -DM_NOSKIP
I8 | a former holder starts (O2)                           | -DM_STARTFENCE
I8 | a former holder records its result (O3)               | -DM_FINISHFENCE
I8 | writes are not conditional (O4)                       | -DM_BLIND
'
check runs.pml "$rows"
