#!/bin/bash
echo crashing
kill -SEGV $$

#> ulimit -c 0; sbatch -W job.sh

#= $ Submitted batch job ID
#= $ exit 1
#= job job.sh FAILED 0:11
#= slurm-ID.out: crashing
