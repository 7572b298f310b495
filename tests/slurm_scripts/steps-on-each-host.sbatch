#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1
mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
for at in "${!hosts[@]}"; do srun -N1 -n1 -w "${hosts[at]}" hostname >".host$at" & done
wait
sort -u .host? | wc -l
srun -l printenv SLURM_NODEID | sort

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: 2
#= slurm-ID.out: 0: 0
#= slurm-ID.out: 1: 1
