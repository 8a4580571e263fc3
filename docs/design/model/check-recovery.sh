#!/bin/bash
# Checks recovery.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | R is lost and recovered                               |
W  | the recovered cluster serves                          |
I3 | nodes accept any arbiter (S84)                        | -DM_ANYID
I3 | a node creates a missing R (S84)                      | -DM_CREATE
I3 | init creates a missing R under a marker (S84)         | -DM_REPAIR
I3 | a recovery trusts the epoch of a saved copy           | -DM_NEXTEPOCH
I1 | CAS on the version alone (S84)                        | -DM_VERSIONONLY
'
check recovery.pml "$rows"
