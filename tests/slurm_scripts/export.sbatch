#!/bin/bash
echo "A=${A-unset} B=${B-unset}"

#> export A=outer B=outer
#> sbatch -J all -o all job.sh
#> sbatch -J more -o more --export=ALL,B=given job.sh
#> sbatch -J only -o only --export=B job.sh
#> sbatch -J none -o nothing --export=NONE job.sh

#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ exit 0
#= job all COMPLETED 0:0
#= job more COMPLETED 0:0
#= job none COMPLETED 0:0
#= job only COMPLETED 0:0
#= all: A=outer B=outer
#= more: A=outer B=given
#= nothing: A=unset B=unset
#= only: A=unset B=outer
