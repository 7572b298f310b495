#!/bin/bash
# sources.sh FOLDER: copies the files of this checkout into a folder, uncommitted ones included and ignored ones left out.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
git ls-files -co --exclude-standard -z | while IFS= read -r -d '' file; do [ ! -e "$file" ] || printf '%s\0' "$file"; done |
	tar -c --null -T - | tar -x -C "$1"
vendor=src/xtreemos/console/static/vendor # ignored, but the copy then needs no npm
[ ! -d $vendor ] || cp -r --parents $vendor "$1"
