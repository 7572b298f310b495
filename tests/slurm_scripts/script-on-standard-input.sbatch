#!/bin/bash
#SBATCH -o out
echo "the script reads $(wc -c) bytes"
[ -t 0 ] || [ -t 1 ] || echo "no terminal"

#> sbatch <job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job sbatch COMPLETED 0:0
#= out: the script reads 0 bytes
#= out: no terminal
