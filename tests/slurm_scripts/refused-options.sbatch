#!/bin/bash
#SBATCH -o /dev/null
# Differs: Refused options
true

#> id=$(sbatch --parsable job.sh)
#> sbatch -J either -d "afterok:$id?afternotok:$id" job.sh
#> sbatch -J prolog -o /dev/null --wrap 'srun --task-prolog=/bin/true true'

#- $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ exit 0
#- job either COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#- job prolog COMPLETED 0:0
#+ job prolog FAILED 1:0
