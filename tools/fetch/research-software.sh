#!/bin/bash
# Fetches the programs of instruments/movable/research.py into build/research, which the nodes of the trial see as /opt.
# It needs micromamba and about 12 GB.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
folder=$PWD/build/research

conda() { # conda NAME PACKAGE...
	[ ! -e "$folder/$1.done" ] || return 0
	rm -rf "${folder:?}/$1"
	micromamba create -q -y -c conda-forge -p "$folder/$1" --relocate-prefix "/opt/$1" "${@:2}"
	touch "$folder/$1.done"
}

conda newest python=3.14 tqdm scikit-learn distributed
conda science python=3.11 pytorch-cpu lightning jax scikit-learn distributed ipykernel jupyter_client py-xgboost-cpu lightgbm optuna \
	numba pandas pyarrow polars python-duckdb h5py xarray netcdf4 matplotlib-base openmm
conda r r-base r-future r-data.table
conda tools openjdk gromacs julia parallel
conda lammps 'lammps=*=cpu*'
conda octave octave
conda espresso qe
conda nco nco

# conda-forge lacks the genome tools and the pseudopotentials. They are unpacked, so that the software of running labs does not change.
packages=(bwa samtools minimap2 hmmer kraken2 bowtie2 bedtools quantum-espresso-data libdivsufsort3 libhts3 libhtscodecs2 libdeflate0)
if ! grep -qsxF "${packages[*]}" "$folder/debian.done"; then
	archives=$(mktemp -d) && trap 'rm -rf "$archives"' EXIT
	(cd "$archives" && apt-get -qq download "${packages[@]}")
	for archive in "$archives"/*.deb; do dpkg -x "$archive" "$folder/debian"; done
	echo "${packages[*]}" >"$folder/debian.done"
fi
