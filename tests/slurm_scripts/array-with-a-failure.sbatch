#!/bin/bash
#SBATCH --array=1-3 --output=/dev/null
exit $((SLURM_ARRAY_TASK_ID == 2 ? 9 : 0))

#> sbatch --wait job.sh

#= $ Submitted batch job ID
#= $ exit 9
#= job job.sh[1] COMPLETED 0:0
#= job job.sh[2] FAILED 9:0
#= job job.sh[3] COMPLETED 0:0
