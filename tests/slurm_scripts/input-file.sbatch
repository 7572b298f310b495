#!/bin/bash
#SBATCH --input=.numbers
read -r first
echo "first $first, then $(paste -sd,)"

#> seq 4 >.numbers
#> sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: first 1, then 2,3,4
