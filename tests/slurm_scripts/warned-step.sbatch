#!/bin/bash
#SBATCH --time=3 --signal=USR1@140
trap 'echo "the script was signalled"' USR1
srun bash -c 'trap "echo step saved; exit 0" USR1; while :; do sleep 0.5; done' 2>/dev/null
echo "srun ended with $?"

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: step saved
#= slurm-ID.out: srun ended with 0
