#!/bin/bash
#SBATCH -n 1 -e .err
# Differs: CPUs of steps
srun -n 3 echo task

#= $ Submitted batch job ID
#= $ exit 0
#- job job.sh FAILED 1:0
#+ job job.sh COMPLETED 0:0
#- slurm-ID.out: (empty)
#+ slurm-ID.out: task
#+ slurm-ID.out: task
#+ slurm-ID.out: task
