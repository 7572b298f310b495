#!/bin/sh
#SBATCH --array=0,5,10-20:10%1 --output=all.log --open-mode=append
mkdir .busy || exit
echo "task $SLURM_ARRAY_TASK_ID in $SLURM_ARRAY_TASK_MIN..$SLURM_ARRAY_TASK_MAX"
rmdir .busy

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh[0] COMPLETED 0:0
#= job job.sh[10] COMPLETED 0:0
#= job job.sh[20] COMPLETED 0:0
#= job job.sh[5] COMPLETED 0:0
#= all.log: task 0 in 0..20
#= all.log: task 5 in 0..20
#= all.log: task 10 in 0..20
#= all.log: task 20 in 0..20
