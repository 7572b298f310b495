#!/bin/bash
#SBATCH -J fit --output=logs/%x.out --error=logs/%x.err
echo result
echo warning >&2
echo more >>/dev/stderr

#> mkdir logs; echo "of an earlier run" >logs/fit.out
#> sbatch job.sh

#= $ Submitted batch job ID
#= $ exit 0
#= job fit COMPLETED 0:0
#= logs/fit.err: warning
#= logs/fit.err: more
#= logs/fit.out: result
