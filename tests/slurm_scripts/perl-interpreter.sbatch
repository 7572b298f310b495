#!/usr/bin/perl -w
#SBATCH -J pearl
print "$ENV{SLURM_JOB_NAME} warns: $^W\n";
system("srun", "echo", "step") == 0 or die;

#= $ Submitted batch job ID
#= $ exit 0
#= job pearl COMPLETED 0:0
#= slurm-ID.out: pearl warns: 1
#= slurm-ID.out: step
