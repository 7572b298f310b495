#!/bin/bash
#SBATCH -n 2 -N 1 -e .err
srun sh -c 'exit $((SLURM_PROCID * 4))'
echo "largest code $?"
srun --kill-on-bad-exit=1 sh -c '[ $SLURM_PROCID = 0 ] && exec sleep 200; exit 1' || echo "stopped"
srun -n1 ./no-such-program || echo "not started"
srun -n1 sh -c 'exit 6'

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh FAILED 6:0
#= slurm-ID.out: largest code 4
#= slurm-ID.out: stopped
#= slurm-ID.out: not started
