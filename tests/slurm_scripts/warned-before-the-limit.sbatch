#!/bin/bash
#SBATCH --time=3 --signal=B:USR1@160 --error=/dev/null
# Slurm sends SIGCONT after the signal, and logs an error if the script has ended by then.
trap 'echo "state saved"; kill $!; exit 0' USR1
sleep 170 &
wait
echo "not warned"

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: state saved
