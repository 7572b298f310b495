#!/bin/bash
#SBATCH --exclusive --output=/dev/null
# Differs: `--exclusive`
touch .ready
until [ -e .seen ]; do sleep 1; done

#> node=$(sinfo -hN -o %N | tail -1)
#> sbatch -w $node job.sh
#> until [ -e .ready ]; do sleep 1; done
#> sbatch -w $node -J beside -o /dev/null --wrap '[ -e .seen ] || echo "ran meanwhile" >beside'
#> timeout 20 sh -c 'until [ -e beside ]; do sleep 1; done'; touch .seen

#= $ Submitted batch job ID
#= $ Submitted batch job ID
#= $ exit 0
#= job beside COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#+ beside: ran meanwhile
