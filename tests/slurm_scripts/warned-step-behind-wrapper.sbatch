#!/bin/bash
#SBATCH -e .err
# The step's task is a wrapper, and the program with the handler is its child.
cat >.program.py <<'END'
import os, signal, time
signal.signal(signal.SIGUSR1, lambda *_: print("the program is warned"))
open(".ready", "w").close()
while not os.path.exists(".sent"):
    time.sleep(0.5)
END
srun bash -c 'trap "echo the wrapper is warned" USR1; python3 .program.py; true'

#> id=$(sbatch --parsable job.sh)
#> until [ -e .ready ]; do sleep 1; done
#> scancel --signal=USR1 $id; sleep 3; touch .sent

#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: the program is warned
#= slurm-ID.out: the wrapper is warned
