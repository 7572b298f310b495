#!/bin/bash
# Differs: Processes that the script leaves behind
(timeout 40 sh -c 'until [ -e .ended ]; do sleep 1; done' || echo "the job has waited for the monitor") &
echo computed

#> id=$(sbatch --parsable job.sh)
#> while [ -n "$(squeue -h -j $id)" ]; do sleep 3; done; touch .ended

#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: computed
#+ slurm-ID.out: the job has waited for the monitor
