#!/usr/bin/env bash
# Installs NeMo-Run and submitit into build/launchers. They stay out of .venv, because they pull in about 80 packages.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

python=${PERDURE_VENV:-.venv}/bin/python
packages=(nemo-run==0.13.0 leptonai==0.27.3 submitit==1.5.4)
target=build/launchers

want="${packages[*]} $("$python" -V)"
[ "$(cat $target/packages.stamp 2>/dev/null)" != "$want" ] || exit 0
rm -rf $target
# The leptonai that NeMo-Run needs is pure Python, but declares no support for Python 3.14.
"$python" -m pip install -qq --disable-pip-version-check --no-warn-conflicts --no-compile --ignore-requires-python \
    --target $target "${packages[@]}"
echo "$want" >$target/packages.stamp
