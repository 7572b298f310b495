#!/bin/bash
#SBATCH --hold
echo "as submitted"

#> id=$(sbatch --parsable job.sh)
#> echo 'echo edited' >job.sh; scontrol release $id

#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: as submitted
