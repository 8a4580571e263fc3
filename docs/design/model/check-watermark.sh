#!/bin/bash
# Checks watermark.pml. See README.md for the usage.
. "$(dirname "$0")/runner.sh"

rows='
-  | any disks are lost                                    |
W  | three saves need one arbiter write                    |
I1 | only the first save is recorded                       | -DM_ONCE
I1 | a save at all members is never recorded               | -DM_UNRECORDED
I1 | a member rejoins empty during a save, unnoticed       | -DM_NORECHECK
I1 | a save is acknowledged without the arbiter            | -DM_SILENT
I1 | a read goes without the watermark                     | -DM_NOCHECK
-  | a second writer puts after an incomplete read         | -DNEXT
I2 | it puts although its read lacked the watermark        | -DNEXT -DM_ANYREAD
I2 | it trusts an unsynced member below the watermark      | -DNEXT -DM_UNSYNCED
'
check watermark.pml "$rows"
