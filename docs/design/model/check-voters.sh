#!/bin/bash
# Checks voters.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | a voter is removed and added again                    | -DTERMS=1 -DCHANGES=2
-  | two terms                                             | -DTERMS=2 -DCHANGES=2
-  | redundant: record not cleared before a change         | -DM_NOCLEAR
W  | survey of the new voters                              | -DTERMS=1 -DWITNESS
I2 | acknowledgement ignores the record (A4)               | -DTERMS=1 -DM_NOMATCH
I2 | acknowledgement ignores unresolved writes (A4)        | -DTERMS=1 -DM_CONFIRMEDONLY
I2 | record matches uncommitted voters (A4)                | -DTERMS=1 -DCHANGES=2 -DM_UNCOMMITTED
I2 | uncommitted voters are recorded (A4)                  | -DTERMS=1 -DCHANGES=2 -DM_RECORDEARLY
I2 | entries and last index read separately (A5)           | -DTERMS=1 -DM_TORN
'
check voters.pml "$rows"
