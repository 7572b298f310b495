#!/bin/bash
#SBATCH -J again --output=round.log --open-mode=append
# $0 is the stored copy of the script, and can be submitted again.
echo "round ${ROUND:=1}"
[ "$ROUND" = 2 ] || ROUND=2 sbatch "$0" >/dev/null

#= $ Submitted batch job ID
#= $ exit 0
#= job again COMPLETED 0:0
#= job again COMPLETED 0:0
#= round.log: round 1
#= round.log: round 2
