#!/bin/bash
#SBATCH -N2 -n2
work() { echo "rank $SLURM_PROCID has $1 and $SETTING in ${PWD##*/}"; }
export -f work
export SETTING='two words'
mkdir run && cd run || exit
srun bash -c 'work "a b"' | sort

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: rank 0 has a b and two words in run
#= slurm-ID.out: rank 1 has a b and two words in run
