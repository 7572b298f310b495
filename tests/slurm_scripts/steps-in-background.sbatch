#!/bin/bash
#SBATCH --ntasks=2 --nodes=1 -e .err
for part in 1 2 3 4; do
  srun --exact -n1 sh -c "echo part $part >part$part; exit $((part == 3))" &
  pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; echo $?; done

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= part1: part 1
#= part2: part 2
#= part3: part 3
#= part4: part 4
#= slurm-ID.out: 0
#= slurm-ID.out: 0
#= slurm-ID.out: 1
#= slurm-ID.out: 0
