#!/bin/bash
printf '<%s>\n' "$#" "$@"

#> sbatch job.sh 'two words' '' --time=5 '*' '$HOME' "it's" é

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: <7>
#= slurm-ID.out: <two words>
#= slurm-ID.out: <>
#= slurm-ID.out: <--time=5>
#= slurm-ID.out: <*>
#= slurm-ID.out: <$HOME>
#= slurm-ID.out: <it's>
#= slurm-ID.out: <é>
