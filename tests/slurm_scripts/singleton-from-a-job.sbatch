#!/bin/bash
#SBATCH -J relay --dependency=singleton -o /dev/null
# The successor is queued first, so that it exists even if this job dies.
[ "$1" = 2 ] || sbatch job.sh 2
mkdir .lock || exit
[ "$1" = 2 ] || sleep 10
echo "$1" >>order
rmdir .lock

#> sbatch job.sh 1

#= $ Submitted batch job ID
#= $ exit 0
#= job relay COMPLETED 0:0
#= job relay COMPLETED 0:0
#= order: 1
#= order: 2
