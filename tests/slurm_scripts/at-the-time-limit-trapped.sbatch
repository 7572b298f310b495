#!/bin/bash
#SBATCH --time=1 -o out -e .err
# Differs: Time between SIGTERM and SIGKILL
trap 'echo saving; sleep 15; echo saved; exit 0' TERM
while :; do sleep 0.2; done

#> sbatch -W job.sh; grep slurmstepd .err

#= $ Submitted batch job ID
#= $ slurmstepd: error: *** JOB ID ON HOST CANCELLED AT TIME DUE TO TIME LIMIT ***
#= $ exit 0
#- job job.sh TIMEOUT 0:0
#+ job job.sh TIMEOUT 0:9
#= out: saving
#- out: saved
