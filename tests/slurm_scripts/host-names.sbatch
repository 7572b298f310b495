#!/bin/bash
#SBATCH --nodes=2
# Differs: Host names in a job with several nodes
scontrol show hostnames | grep -cxFf .nodes
true

#> sinfo -hN -o %N >.nodes; sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#- slurm-ID.out: 2
#+ slurm-ID.out: 0
