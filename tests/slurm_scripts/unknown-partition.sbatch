#!/bin/bash
#SBATCH --partition=long
# Differs: Partitions, accounts and QOS
echo "$SLURM_JOB_PARTITION"

#+ $ Submitted batch job ID
#- $ exit 1
#+ $ exit 0
#+ job job.sh COMPLETED 0:0
#+ slurm-ID.out: long
