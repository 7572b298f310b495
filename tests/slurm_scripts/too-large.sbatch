#!/bin/bash
#SBATCH --mem=500T
# Differs: A job that no node can take
true

#> id=$(sbatch --parsable job.sh) && squeue -h -j $id -o '%T %r' && scancel $id

#+ $ PENDING BadConstraints
#- $ exit 1
#+ $ exit 0
#- job job.sh FAILED 0:1
#+ job job.sh CANCELLED 0:0
