#!/bin/bash
#SBATCH --time=1 -o out -e .err
echo started
exec sleep 300

#> id=$(sbatch --parsable job.sh)
#> sbatch -J next -o next.out -d afternotok:$id --wrap 'echo continued'

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh TIMEOUT 0:15
#= job next COMPLETED 0:0
#= next.out: continued
#= out: started
