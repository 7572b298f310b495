#!/bin/bash -l
shopt -q login_shell && echo "login shell in ${PWD##*/}"
srun echo step

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: login shell in login-shell
#= slurm-ID.out: step
