#!/bin/bash
#SBATCH -e .err
# Differs: `squeue` in a job
squeue -h -n sibling -o %j

#> id=$(sbatch --parsable --hold -J sibling -o /dev/null --wrap true)
#> sbatch -W job.sh; scancel $id

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= job sibling CANCELLED 0:0
#- slurm-ID.out: sibling
#+ slurm-ID.out: (empty)
