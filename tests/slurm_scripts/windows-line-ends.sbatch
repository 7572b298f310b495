#!/bin/bash
# Differs: Windows line ends
echo hello

#> sed -i 's/$/\r/' job.sh
#> sbatch job.sh

#+ $ Submitted batch job ID
#- $ exit 1
#+ $ exit 0
#+ job job.sh COMPLETED 0:0
#+ slurm-ID.out: hello
