#!/bin/bash
#SBATCH -a 1-4 -o /dev/null
flock .lock sh -c 'echo $(($(cat counter) + 1)) >counter'

#> echo 0 >counter; sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh[1] COMPLETED 0:0
#= job job.sh[2] COMPLETED 0:0
#= job job.sh[3] COMPLETED 0:0
#= job job.sh[4] COMPLETED 0:0
#= counter: 4
