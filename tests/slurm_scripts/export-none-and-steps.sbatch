#!/bin/bash
# Differs: Variables after `--export`
echo "home ${HOME:+is set}"
export INNER=set
srun /bin/sh -c 'echo "first ${INNER-unset}"'
unset SLURM_EXPORT_ENV
srun /bin/sh -c 'echo "second ${INNER-unset}"'

#> sbatch --export=PATH job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#- slurm-ID.out: home
#+ slurm-ID.out: home is set
#- slurm-ID.out: first unset
#+ slurm-ID.out: first set
#= slurm-ID.out: second set
