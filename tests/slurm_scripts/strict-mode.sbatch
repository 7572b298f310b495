#!/bin/bash -e
set -o pipefail
trap 'echo "failed in line $LINENO with $?"' ERR
echo first
(exit 5) | cat
echo "not reached"

#> sbatch -W job.sh

#= $ Submitted batch job ID
#= $ exit 5
#= job job.sh FAILED 5:0
#= slurm-ID.out: first
#= slurm-ID.out: failed in line 5 with 5
