#!/bin/bash
# Differs: Lines in the error file
touch .ready
exec sleep 300

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready ]; do sleep 1; done
#> scancel $id

#= $ exit 0
#= job job.sh CANCELLED 0:15
#- slurm-ID.out: slurmstepd: error: *** JOB ID ON HOST CANCELLED AT TIME ***
#+ slurm-ID.out: (empty)
