#!/bin/bash
#SBATCH -J where -t 1:30:00 -o where.log
# $0 is a copy, so scripts ask for their own path.
record=$(scontrol show job "$SLURM_JOB_ID")
field() { grep -oP "(?<=\s)$1=\K\S+" <<<"$record"; }
for name in JobName JobState TimeLimit NumNodes NumCPUs Restarts Requeue; do echo "$name $(field $name)"; done
for name in Command WorkDir StdOut; do realpath --relative-to="$SLURM_SUBMIT_DIR" "$(field $name)"; done
echo $(($(date -d "$(field EndTime)" +%s) - $(date -d "$(field StartTime)" +%s)))

#= $ Submitted batch job ID
#= $ exit 0
#= job where COMPLETED 0:0
#= where.log: JobName where
#= where.log: JobState RUNNING
#= where.log: TimeLimit 01:30:00
#= where.log: NumNodes 1
#= where.log: NumCPUs 1
#= where.log: Restarts 0
#= where.log: Requeue 1
#= where.log: job.sh
#= where.log: .
#= where.log: where.log
#= where.log: 5400
