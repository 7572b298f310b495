#!/bin/bash
while :; do date >.alive; sleep 1; done &
trap 'kill $!' EXIT
echo computed

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: computed
