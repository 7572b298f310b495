#!/bin/bash
#SBATCH -J curious -t 30 -c 2
squeue -h -j "$SLURM_JOB_ID" -o '%j %T %l %C %D'
squeue -h -j "$SLURM_JOB_ID" -o %L | grep -cE '^(2[0-9]|30):[0-9]{2}$'
squeue -h -u "$USER" -n curious -o %i 2>/dev/null | grep -cx "$SLURM_JOB_ID"

#= $ Submitted batch job ID
#= $ exit 0
#= job curious COMPLETED 0:0
#= slurm-ID.out: curious RUNNING 30:00 2 1
#= slurm-ID.out: 1
#= slurm-ID.out: 1
