#!/bin/bash
#SBATCH --time=1 --output=/dev/null
# The second link outlives the time limit of the first.
if [ -z "${DUE-}" ]; then
  sbatch --time=10 --export=ALL,DUE=$(($(date +%s) + 70)) job.sh
else
  while (($(date +%s) < DUE)); do sleep 1; done
  echo finished >result
fi

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= result: finished
