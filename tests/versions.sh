#!/usr/bin/env bash
# Runs the tests with another Python and torch, in an environment under build/ that micromamba creates:
#   tests/versions.sh PYTHON TORCH [PYTEST ARGUMENTS]      for example: tests/versions.sh 3.12 2.11 -n 4 --suite=smoke
# The training frameworks support fewer versions than perdure, so they are not installed, and their tests are skipped.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

prefix=$PWD/build/python-$1-torch-$2
if ! cmp -s pyproject.toml "$prefix/perdure.stamp"; then
    [ -x "$prefix/bin/pip" ] || micromamba create -q -y -p "$prefix" -c conda-forge "python=$1" pip
    grep -v '^torch==' constraints.txt >"$prefix/constraints.txt"
    "$prefix/bin/pip" install -qq --constraint "$prefix/constraints.txt" --editable . "torch==$2.*" \
        hypothesis mkdocs obstore playwright py-spy pydantic pytest pytest-timeout pytest-xdist safetensors tensorboard
    cp pyproject.toml "$prefix/perdure.stamp"
fi
"$prefix/bin/python" -P tests/checkout_modules.py
unset PYTHONDONTWRITEBYTECODE
exec "$prefix/bin/python" -m pytest "${@:3}"
