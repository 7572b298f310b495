#!/bin/bash
#SBATCH -o job.out
{ echo one; echo two >&2; } 2>&1 | tee copy.log
exec >rest.log 2>&1
echo three

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= copy.log: one
#= copy.log: two
#= job.out: one
#= job.out: two
#= rest.log: three
