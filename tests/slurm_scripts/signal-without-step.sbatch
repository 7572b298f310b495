#!/bin/bash
# Differs: `scancel --signal` without a step
trap 'echo signalled' USR1
touch .ready
until [ -e .sent ]; do sleep 1; done 2>/dev/null
echo finished

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready ]; do sleep 1; done
#> scancel --signal=USR1 $id; sleep 3; touch .sent

#= $ exit 0
#= job job.sh COMPLETED 0:0
#+ slurm-ID.out: signalled
#= slurm-ID.out: finished
