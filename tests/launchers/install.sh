#!/usr/bin/env bash
# Installs NeMo-Run and submitit into build/launchers. They stay out of .venv, because they pull in about 80 packages.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

python=${PERDURE_VENV:-.venv}/bin/python
packages=(nemo-run==0.13.0 leptonai==0.27.3 submitit==1.5.4)
cloudpickle=cloudpickle==3.1.3
target=build/launchers

install() {
    "$python" -m pip install -qq --disable-pip-version-check --no-warn-conflicts --no-compile --target $target "$@"
}

want="${packages[*]} $cloudpickle $("$python" -V)"
[ "$(cat $target/packages.stamp 2>/dev/null)" != "$want" ] || exit 0
rm -rf $target
# The leptonai that NeMo-Run needs is pure Python, but declares no support for Python 3.14.
install --ignore-requires-python "${packages[@]}"
# leptonai also pins cloudpickle 3.0.0, with which submitit cannot pickle a job on Python 3.14.
install --upgrade $cloudpickle
echo "$want" >$target/packages.stamp
