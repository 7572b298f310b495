#!/bin/bash
#SBATCH -e .err
# Differs: Steps in listings
srun sh -c 'squeue -h --steps -j $SLURM_JOB_ID -o %i | grep -c "\.0$"'
true

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#- slurm-ID.out: 1
#+ slurm-ID.out: 0
