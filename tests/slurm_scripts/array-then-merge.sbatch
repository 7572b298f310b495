#!/bin/bash
#SBATCH --array=1-3 --output=part%a
echo $((SLURM_ARRAY_TASK_ID ** 2))

#> id=$(sbatch job.sh | awk '{print $4}')
#> sbatch -J merge -o merged --dependency=afterok:$id --wrap 'cat part? | paste -sd+'

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh[1] COMPLETED 0:0
#= job job.sh[2] COMPLETED 0:0
#= job job.sh[3] COMPLETED 0:0
#= job merge COMPLETED 0:0
#= merged: 1+4+9
#= part1: 1
#= part2: 4
#= part3: 9
