#!/bin/bash
#SBATCH --time=1 -o /dev/null
# The step handles SIGTERM, and the script does not.
srun bash -c 'trap "sleep 3; echo saved >state; exit 0" TERM; while :; do sleep 0.5; done' &
exec sleep 300

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh TIMEOUT 0:15
#= state: saved
