#!/bin/bash
#SBATCH -o /dev/null
# Differs: A dependency that can never be met
exit 1

#> first=$(sbatch --parsable job.sh)
#> id=$(sbatch --parsable -J next -d afterok:$first job.sh)
#> until squeue -h -t all -j $id -o '%T %r' | grep -oE 'CANCELLED|PENDING DependencyNever\w*'; do sleep 3; done
#> scancel -Q $id; true

#- $ PENDING DependencyNeverSatisfied
#+ $ CANCELLED
#= $ exit 0
#= job job.sh FAILED 1:0
#= job next CANCELLED 0:0
