#!/usr/bin/env python3
#SBATCH --job-name=pool --cpus-per-task=2
import multiprocessing
import os
import sys

with multiprocessing.Pool(int(os.environ["SLURM_CPUS_PER_TASK"])) as pool:
    print(pool.map(abs, [-1, -2]), sys.argv[1:])
sys.exit(4)

#> sbatch job.sh --epochs 3

#= $ Submitted batch job ID
#= $ exit 0
#= job pool FAILED 4:0
#= slurm-ID.out: [1, 2] ['--epochs', '3']
