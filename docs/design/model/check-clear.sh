#!/bin/bash
# Checks clear.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | a clear, another clear and delayed writes             |
I8 | the mark does not list the clear (O12)                | -DM_NOCLEARED
I8 | a start trusts the summary (O7, O12)                  | -DM_SUMMARY
I8 | a result ignores the mark (O11, O12)                  | -DM_RESULT
'
check clear.pml "$rows"
