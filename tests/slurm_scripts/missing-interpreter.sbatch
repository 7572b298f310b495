#!/opt/nowhere/bash
#SBATCH -e .err
# Differs: A missing interpreter
echo "not reached"

#= $ Submitted batch job ID
#= $ exit 0
#- job job.sh FAILED 2:0
#+ job job.sh FAILED 127:0
#= slurm-ID.out: (empty)
