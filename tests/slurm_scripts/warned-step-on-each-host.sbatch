#!/bin/bash
#SBATCH -N 2 -n 2 -o /dev/null
# On each host, the program with the handler is the child of a wrapper.
cat >.program.sh <<'END'
trap 'echo warned >state$SLURM_PROCID' USR1
touch .ready$SLURM_PROCID
until [ -e .sent ]; do sleep 0.5; done
END
srun bash -c 'trap : USR1; bash .program.sh; true'

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready0 ] && [ -e .ready1 ]; do sleep 1; done
#> scancel --signal=USR1 $id; sleep 5; touch .sent

#= $ exit 0
#= job job.sh COMPLETED 0:0
#= state0: warned
#= state1: warned
