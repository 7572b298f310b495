#!/bin/bash
#SBATCH -o first.out
sbatch -J next -o next.out --dependency=afterok:$SLURM_JOB_ID --wrap 'cat result'
sleep 3
echo 42 >result

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= job next COMPLETED 0:0
#= first.out: Submitted batch job ID
#= next.out: 42
#= result: 42
