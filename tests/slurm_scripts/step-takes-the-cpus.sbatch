#!/bin/bash
#SBATCH --cpus-per-task=2
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
srun -c "$SLURM_CPUS_PER_TASK" sh -c 'echo $OMP_NUM_THREADS $SLURM_CPUS_PER_TASK $SLURM_NTASKS'
seq 4 | xargs -P "$SLURM_CPUS_ON_NODE" -I{} sh -c 'echo $(({} * {}))' | sort -n

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: 2 2 1
#= slurm-ID.out: 1
#= slurm-ID.out: 4
#= slurm-ID.out: 9
#= slurm-ID.out: 16
