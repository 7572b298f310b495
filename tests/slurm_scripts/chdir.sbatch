#!/bin/bash
#SBATCH --chdir=work --output=out
echo "in ${PWD##*/}, submitted in ${SLURM_SUBMIT_DIR##*/}"
cd "$SLURM_SUBMIT_DIR" && source ./.settings && echo "$SETTING"

#> mkdir work; echo SETTING=read >.settings
#> sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= work/out: in work, submitted in chdir
#= work/out: read
