#!/bin/bash
#SBATCH -o /dev/null
true

#> sbatch --quiet job.sh

#= $ exit 0
#= job job.sh COMPLETED 0:0
