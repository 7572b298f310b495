#!/bin/bash
#SBATCH --nodes=2
echo "tasks ${SLURM_NTASKS-unset}, CPUs of a task ${SLURM_CPUS_PER_TASK-unset}"
srun echo task
srun -N1 echo single

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: tasks unset, CPUs of a task unset
#= slurm-ID.out: task
#= slurm-ID.out: task
#= slurm-ID.out: single
