#!/bin/bash
#SBATCH -J outer
size=3
cat >input.deck <<END
size $size for $SLURM_JOB_NAME, \$literal
END
cat <<'_END'
#SBATCH -J inner
'single' "double" `back` \n $size
_END
python3 - "$size" <<'END'
import sys
print(int(sys.argv[1]) * 2)
END

#= $ Submitted batch job ID
#= $ exit 0
#= job outer COMPLETED 0:0
#= input.deck: size 3 for outer, $literal
#= slurm-ID.out: #SBATCH -J inner
#= slurm-ID.out: 'single' "double" `back` \n $size
#= slurm-ID.out: 6
