#!/bin/bash
# Checks survey.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | one term, two surveys                                 | -DTERMS=1 -DOPS=4 -DSURVEYS=2
-  | two terms, a held lease                               | -DTERMS=2 -DOPS=2 -DSURVEYS=2 -DHELD
-  | two terms, three ops                                  | -DTERMS=2 -DOPS=3 -DSURVEYS=2
-  | three terms                                           | -DTERMS=3 -DOPS=2 -DSURVEYS=1
-  | tokens stay unique with faulty clocks                 | -DTERMS=2 -DOPS=2 -DSURVEYS=1 -DM_OPENWINDOW -DONLY=3
W  | an installed lease outlives the grace period          | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DWITNESS
I2 | grant acknowledged after its window (A1)              | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_LATEACK
I2 | grant proposed after its window (A2)                  | -DTERMS=1 -DOPS=2 -DSURVEYS=1 -DHELD -DM_LATEPROPOSAL
I2 | window without a barrier (A2)                         | -DTERMS=2 -DOPS=1 -DSURVEYS=1 -DHELD -DM_NOBARRIER
I2 | survey before the takeover (A3)                       | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_EARLYSURVEY
I2 | one response (A3)                                     | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_ONERESPONSE
I2 | a new incarnation counts (A3)                         | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_INCARNATION
I2 | window open after a forced takeover (A3)              | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_OPENWINDOW
I2 | only applied entries (A6)                             | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_NOTAIL
I2 | the longest log wins (A6)                             | -DTERMS=2 -DOPS=2 -DSURVEYS=1 -DHELD -DM_LONGESTLOG
I2 | the highest token wins (A6)                           | -DTERMS=2 -DOPS=2 -DSURVEYS=1 -DHELD -DM_HIGHESTTOKEN
I3 | first window of a term without a CAS (A7)             | -DTERMS=2 -DOPS=2 -DSURVEYS=1 -DM_OPENWINDOW -DM_LATEWINDOW
I2 | install overwrites the shard (A8)                     | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DHELD -DM_OVERWRITE
I2 | install leaves the shard open (A9)                    | -DTERMS=1 -DOPS=2 -DSURVEYS=2 -DHELD -DM_STAYOPEN
I2 | grace period ends before this shard closes (A10)      | -DTERMS=1 -DOPS=1 -DSURVEYS=1 -DM_EARLYDONE
'
check survey.pml "$rows"
