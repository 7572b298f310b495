#!/bin/bash
#SBATCH -e .err
# Differs: `module` on a node without modules
module load gcc
echo $?

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#- slurm-ID.out: 127
#+ slurm-ID.out: 0
