#!/bin/bash
#SBATCH -J align -a 1-3 -o %x_%a.out -e %x_%a.err
set -euo pipefail
read -r sample reads < <(sed -n "${SLURM_ARRAY_TASK_ID}p" .samples)
mkdir -p "results/$sample"
seq "$reads" | wc -l >"results/$sample/count"
echo "$sample is task $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT"

#> printf 'liver 10\nlung 20\nskin 30\n' >.samples
#> sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job align[1] COMPLETED 0:0
#= job align[2] COMPLETED 0:0
#= job align[3] COMPLETED 0:0
#= align_1.err: (empty)
#= align_1.out: liver is task 1 of 3
#= align_2.err: (empty)
#= align_2.out: lung is task 2 of 3
#= align_3.err: (empty)
#= align_3.out: skin is task 3 of 3
#= results/liver/count: 10
#= results/lung/count: 20
#= results/skin/count: 30
