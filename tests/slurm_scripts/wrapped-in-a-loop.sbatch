#!/bin/sh
echo "$1 in $SLURM_JOB_NAME"

#> for rate in 0.1 0.2; do sbatch -J "rate$rate" -o %x.out --wrap "sh job.sh $rate && echo \$SLURM_JOB_NUM_NODES"; done

#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ exit 0
#= job rate0.1 COMPLETED 0:0
#= job rate0.2 COMPLETED 0:0
#= rate0.1.out: 0.1 in rate0.1
#= rate0.1.out: 1
#= rate0.2.out: 0.2 in rate0.2
#= rate0.2.out: 1
