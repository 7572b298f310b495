#!/bin/bash
#SBATCH -N 2 -n 2 -o /dev/null
# The tasks on both hosts need time to save, and the script has no handler.
srun bash -c 'trap "trap \"\" TERM; sleep 1; echo saved >state$SLURM_PROCID; exit 0" TERM; touch .ready$SLURM_PROCID; while :; do sleep 0.2; done' &
exec sleep 300

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready0 ] && [ -e .ready1 ]; do sleep 1; done
#> scancel $id

#= $ exit 0
#= job job.sh CANCELLED 0:15
#= state0: saved
#= state1: saved
