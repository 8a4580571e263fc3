#!/bin/bash
# Checks candidates.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | leaders add and drop any candidate                    |
W  | a window without the arbiter and one voter            | -DWITNESS
I1 | a removal counts when it is sent (S75)                | -DM_DROPSENT
I2 | promises need no majority (S76)                       | -DM_NOMAJORITY
I1 | a member adds itself (S77)                            | -DM_SELFADD
I1 | an addition counts only when confirmed (S5)           | -DM_ADDCONFIRMED
'
check candidates.pml "$rows"
