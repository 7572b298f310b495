#!/bin/bash
#SBATCH --mem=100M -e .err
# Differs: `--mem`
exec python3 -c 'print(len(b"x" * (300 << 20)) >> 20)'

#= $ Submitted batch job ID
#= $ exit 0
#- job job.sh COMPLETED 0:0
#- slurm-ID.out: 300
#+ job job.sh OUT_OF_MEMORY 0:9
#+ slurm-ID.out: (empty)
