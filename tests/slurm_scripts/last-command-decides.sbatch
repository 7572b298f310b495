#!/bin/sh
false
no-such-program

#> sbatch -W job.sh

#= $ Submitted batch job ID
#= $ exit 127
#= job job.sh FAILED 127:0
#= slurm-ID.out: SCRIPT: 3: no-such-program: not found
