#!/bin/bash
#SBATCH --ntasks=3 --nodes=2
cat >.roles <<END
# one leader and its workers
0    echo leader of $SLURM_NTASKS
1-2  echo worker %o is rank %t
END
srun --label --multi-prog .roles | sort

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: 0: leader of 3
#= slurm-ID.out: 1: worker 0 is rank 1
#= slurm-ID.out: 2: worker 1 is rank 2
