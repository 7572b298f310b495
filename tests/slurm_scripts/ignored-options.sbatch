#!/bin/bash
#SBATCH --mail-type=BEGIN --mail-user=nobody@example.org --hint=memory_bound --no-kill
srun --cpu-bind=none --unbuffered echo ran

#> sbatch -e .err job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: ran
