#!/bin/bash
#SBATCH -o /dev/null -J more-time -t 10
# Differs: More time for a running job
touch .ready
until [ -e .asked ]; do sleep 1; done

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready ]; do sleep 1; done
#> scontrol update JobId=$id TimeLimit=20; squeue -h -j $id -o %l; touch .asked

#- $ 10:00
#+ $ 20:00
#= $ exit 0
#= job more-time COMPLETED 0:0
