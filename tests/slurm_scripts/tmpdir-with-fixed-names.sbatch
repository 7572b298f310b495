#!/bin/bash
#SBATCH -a 1-2 -o task%a.out
# Differs: `$TMPDIR`
# Both tasks are on one node, and the second writes before the first reads.
turn() { until [ -e ".$1" ]; do sleep 0.5; done; }
[ "$SLURM_ARRAY_TASK_ID" = 1 ] || turn 1
echo "$SLURM_ARRAY_TASK_ID" >"$TMPDIR/input"
touch ".$SLURM_ARRAY_TASK_ID"
turn 2
cat "$TMPDIR/input"

#> sbatch -w "$(sinfo -hN -o %N | tail -1)" job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh[1] COMPLETED 0:0
#= job job.sh[2] COMPLETED 0:0
#- task1.out: 2
#+ task1.out: 1
#= task2.out: 2
