#!/bin/bash
#SBATCH --array=1-2 --output=/dev/null
touch ".ready$SLURM_ARRAY_TASK_ID"
[ "$SLURM_ARRAY_TASK_ID" = 1 ] || exec sleep 300
until [ -e .cancelled ]; do sleep 1; done
echo spared >result

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready1 ] && [ -e .ready2 ]; do sleep 1; done
#> scancel ${id}_2; touch .cancelled

#= $ exit 0
#= job job.sh[1] COMPLETED 0:0
#= job job.sh[2] CANCELLED 0:15
#= result: spared
