#!/bin/bash
#SBATCH --output=/dev/null
# Each link submits the next.
link=${1:-1}
echo "link $link" >>chain.log
if ((link < 10)); then sbatch job.sh $((link + 1)); fi

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= job job.sh COMPLETED 0:0
#= chain.log: link 1
#= chain.log: link 2
#= chain.log: link 3
#= chain.log: link 4
#= chain.log: link 5
#= chain.log: link 6
#= chain.log: link 7
#= chain.log: link 8
#= chain.log: link 9
#= chain.log: link 10
