#!/bin/bash
#SBATCH -J driver -c 1 --mem=200M -t 10 -o driver.out
sbatch --wait -J step -c 2 --mem=600M -t 30 -o step.out <<'END'
#!/bin/bash
echo "$SLURM_JOB_NAME has $SLURM_MEM_PER_NODE MB and $SLURM_CPUS_PER_TASK CPUs"
python3 -c 'print(len(b"x" * (300 << 20)) >> 20)'
END
echo "the step ended with $?"

#= $ Submitted batch job ID
#= $ exit 0
#= job driver COMPLETED 0:0
#= job step COMPLETED 0:0
#= driver.out: Submitted batch job ID
#= driver.out: the step ended with 0
#= step.out: step has 600 MB and 2 CPUs
#= step.out: 300
