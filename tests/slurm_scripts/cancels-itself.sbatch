#!/bin/bash
#SBATCH -o out -e .err
echo "the input is bad"
scancel "$SLURM_JOB_ID" &
exec sleep 100

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh CANCELLED 0:15
#= out: the input is bad
