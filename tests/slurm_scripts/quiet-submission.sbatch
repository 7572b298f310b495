#!/bin/bash
#SBATCH -o /dev/null
# Differs: `sbatch --quiet`
true

#> sbatch --quiet job.sh

#+ $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
