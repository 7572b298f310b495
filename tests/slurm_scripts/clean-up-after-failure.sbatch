#!/bin/bash
#SBATCH -o /dev/null
echo partial >.work
exit 3

#> id=$(sbatch --parsable job.sh)
#> sbatch -J rescue -o rescue.out -d afternotok:$id --wrap 'cat .work'
#> sbatch -J always -o always.out -d afterany:$id --wrap 'echo reported'
#> sbatch -J publish -o publish.out -d afterok:$id --kill-on-invalid-dep=yes --wrap 'echo published'

#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ exit 0
#= job always COMPLETED 0:0
#= job job.sh FAILED 3:0
#= job publish CANCELLED 0:0
#= job rescue COMPLETED 0:0
#= always.out: reported
#= rescue.out: partial
