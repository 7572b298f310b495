#!/bin/bash
# A child was killed, and the script passes its code on.
exit 137

#> sbatch -W job.sh

#= $ Submitted batch job ID
#= $ exit 137
#= job job.sh FAILED 137:0
#= slurm-ID.out: (empty)
