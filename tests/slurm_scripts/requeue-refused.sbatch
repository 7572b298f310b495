#!/bin/bash
#SBATCH --no-requeue
scontrol requeue "$SLURM_JOB_ID" 2>/dev/null || echo refused

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: refused
