#!/bin/bash
#SBATCH -o out -e .err
trap 'echo "cleaned up"; exit 0' TERM
touch .ready
while :; do sleep 0.2; done

#> id=$(sbatch --parsable job.sh)
#> sbatch -J next -o /dev/null -d afterok:$id --kill-on-invalid-dep=yes --wrap true
#> until [ -e .ready ]; do sleep 1; done
#> scancel $id

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh CANCELLED 0:0
#= job next CANCELLED 0:0
#= out: cleaned up
