#!/bin/bash
echo before
mv "slurm-$SLURM_JOB_ID.out" final.log
echo after

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= final.log: before
#= final.log: after
