#!/bin/bash
#SBATCH --output=logs/%x/out
# Differs: A missing log folder
echo result

#= $ Submitted batch job ID
#= $ exit 0
#- job job.sh FAILED 0:53
#+ job job.sh COMPLETED 0:0
#+ logs/job.sh/out: result
