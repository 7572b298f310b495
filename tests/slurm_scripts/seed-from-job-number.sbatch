#!/bin/bash
#SBATCH --array=1-3 --output=/dev/null
# Replicates are seeded with the job's number, which awk and NumPy take as 32 bits.
awk -v seed="$SLURM_JOB_ID" 'BEGIN { srand(seed); print rand() }' >".draw$SLURM_ARRAY_TASK_ID"
echo $((SLURM_JOB_ID > 0 && SLURM_JOB_ID < 2 ** 31 && SLURM_ARRAY_JOB_ID < 2 ** 31)) >"fits$SLURM_ARRAY_TASK_ID"

#> sbatch -W job.sh
#> sort -u .draw? | wc -l

#= $ Submitted batch job ID
#= $ 3
#= $ exit 0
#= job job.sh[1] COMPLETED 0:0
#= job job.sh[2] COMPLETED 0:0
#= job job.sh[3] COMPLETED 0:0
#= fits1: 1
#= fits2: 1
#= fits3: 1
