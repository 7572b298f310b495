#!/bin/bash
work=$(mktemp -d "${TMPDIR:-/tmp}/work.XXXXXX")
trap 'cp "$work"/sorted "$SLURM_SUBMIT_DIR"; rm -r "$work"' EXIT
cd "$work" || exit
printf 'b\na\n' | sort >sorted
false

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh FAILED 1:0
#= slurm-ID.out: (empty)
#= sorted: a
#= sorted: b
