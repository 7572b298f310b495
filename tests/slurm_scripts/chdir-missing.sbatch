#!/bin/bash
#SBATCH --chdir=/no/such/folder
# Differs: A missing working directory
pwd

#> sbatch -o "$PWD/out" -e "$PWD/.err" job.sh

#= $ Submitted batch job ID
#= $ exit 0
#- job job.sh COMPLETED 0:0
#+ job job.sh FAILED 1:0
#- out: /tmp
