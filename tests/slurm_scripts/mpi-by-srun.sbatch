#!/bin/bash
#SBATCH -n 2 -N 1 -e .err
# Differs: MPI programs under `srun`
srun --mpi=pmi2 echo rank

#= $ Submitted batch job ID
#= $ exit 0
#- job job.sh COMPLETED 0:0
#+ job job.sh FAILED 1:0
#+ slurm-ID.out: (empty)
#- slurm-ID.out: rank
#- slurm-ID.out: rank
