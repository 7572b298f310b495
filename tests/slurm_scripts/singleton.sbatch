#!/bin/bash
#SBATCH -J only-one --dependency=singleton -o /dev/null
mkdir .lock || exit
sleep 2
echo "$1" >>order
rmdir .lock

#> for turn in 1 2 3; do sbatch job.sh $turn; done

#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ exit 0
#= job only-one COMPLETED 0:0
#= job only-one COMPLETED 0:0
#= job only-one COMPLETED 0:0
#= order: 1
#= order: 2
#= order: 3
