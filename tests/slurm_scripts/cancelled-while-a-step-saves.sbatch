#!/bin/bash
#SBATCH -o /dev/null
# The script leaves at once, and its step needs time to save.
trap 'exit 0' TERM
srun bash -c 'trap "sleep 2; echo saved >state; exit 0" TERM; touch .ready; while :; do sleep 0.5; done' &
wait

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready ]; do sleep 1; done
#> scancel $id

#= $ exit 0
#= job job.sh CANCELLED 0:0
#= state: saved
