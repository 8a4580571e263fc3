#!/bin/bash
# Checks recovery.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | R is deleted and recovered                            |
W  | the recovered cluster serves                          |
I3 | no backup (S84)                                       | -DM_NOBACKUP
I3 | serving before the backup exists (S84)                | -DM_SERVEFIRST
I3 | R is not compared with the backup (S84)               | -DM_ANYROOT
I1 | CAS on the version alone (S84)                        | -DM_VERSIONONLY
'
check recovery.pml "$rows"
