#!/bin/bash
#SBATCH --requeue --open-mode=append -o out -e .err
echo "start ${SLURM_RESTART_COUNT:-0}"
scontrol show job "$SLURM_JOB_ID" | grep -o 'Restarts=[0-9]*'
echo "$SLURM_JOB_ID" >>.numbers
if [ -z "$SLURM_RESTART_COUNT" ]; then
  scontrol requeue "$SLURM_JOB_ID"
  sleep 100
fi
sort -u .numbers | wc -l

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= out: start 0
#= out: Restarts=0
#= out: start 1
#= out: Restarts=1
#= out: 1
