#!/bin/bash
# Differs: Standard input of a step
# Slurm's srun takes the rest of the loop's input unless it is given another.
printf 'a\nb\nc\n' >.list
while read -r item; do srun echo "first $item" </dev/null; done <.list
while read -r item; do srun sh -c "sleep 1; echo second $item"; done <.list

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: first a
#= slurm-ID.out: first b
#= slurm-ID.out: first c
#= slurm-ID.out: second a
#+ slurm-ID.out: second b
#+ slurm-ID.out: second c
