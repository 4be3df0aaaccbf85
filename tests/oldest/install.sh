#!/usr/bin/env bash
# Installs the oldest supported Python and torch into build/oldest, with only perdure and its dependencies.
# Those that the NeMo image pins have that image's versions.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

torch=2.11
prefix=$PWD/build/oldest
pins=tests/slurm/image/pins.txt

want="$prefix $(cat tests/oldest/install.sh $pins pyproject.toml constraints.txt | sha256sum)"
[ "$(cat "$prefix/perdure.stamp" 2>/dev/null)" != "$want" ] || exit 0
rm -rf "$prefix"
micromamba create -q -y -p "$prefix" -c conda-forge python=3.12 pip >/dev/null
# The first version of each package counts.
cat $pins constraints.txt | grep -vE '^(#|torch==)' | awk -F== '!seen[$1]++' >"$prefix/constraints.txt"
"$prefix/bin/pip" install -qq --no-compile --constraint "$prefix/constraints.txt" --editable . "torch==$torch.*"
echo "$want" >"$prefix/perdure.stamp"
