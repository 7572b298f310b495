#!/bin/bash
umask
ulimit -Sn
echo private >result
srun sh -c 'umask; ulimit -Sn'

#> umask 027; ulimit -Sn 500; sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= result (640): private
#= slurm-ID.out (640): 0027
#= slurm-ID.out (640): 500
#= slurm-ID.out (640): 0027
#= slurm-ID.out (640): 500
