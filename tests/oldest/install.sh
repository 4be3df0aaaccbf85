#!/usr/bin/env bash
# Installs the oldest supported Python and torch into build/oldest, with only perdure and its dependencies.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

torch=2.8
prefix=$PWD/build/oldest

want="$prefix $(cat tests/oldest/install.sh pyproject.toml constraints.txt | sha256sum)"
[ "$(cat "$prefix/perdure.stamp" 2>/dev/null)" != "$want" ] || exit 0
rm -rf "$prefix"
micromamba create -q -y -p "$prefix" -c conda-forge python=3.11 "pytorch-cpu=$torch" numpy pip >/dev/null
grep -vE '^(torch|numpy)==' constraints.txt >"$prefix/constraints.txt"
"$prefix/bin/pip" install -qq --constraint "$prefix/constraints.txt" --editable . "torch==$torch.*"
echo "$want" >"$prefix/perdure.stamp"
