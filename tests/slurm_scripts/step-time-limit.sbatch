#!/bin/bash
#SBATCH -e .err
# A part of the work gets less time than the job, and the script goes on without it.
timeout 2 srun sleep 100
echo "timeout gave $?"
srun echo "the next step runs"

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: timeout gave 124
#= slurm-ID.out: the next step runs
