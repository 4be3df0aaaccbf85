#!/usr/bin/env bash
# Creates build/cuda with Python 3.12, the CUDA build of torch, the frameworks and this checkout of perdure.
# Later runs do nothing unless this script, its requirements or pyproject.toml has changed.
# Requires micromamba, or python3.12 with its module venv. It needs no compiler and no root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

here=tests/gpu
prefix=$PWD/build/cuda
packages=$prefix/lib/python3.12/site-packages
install() {
    "$prefix/bin/python" -m pip install -qq --disable-pip-version-check --root-user-action=ignore --no-deps --no-compile "$@"
}

create_environment() {
    if command -v micromamba >/dev/null; then
        micromamba create -q -y -p "$prefix" -c conda-forge python=3.12 pip
    elif python3.12 -c 'import ensurepip' 2>/dev/null; then
        python3.12 -m venv "$prefix"
    else
        echo "install.sh: ERROR: the GPU tests need micromamba, or python3.12 with its module venv, in PATH" >&2
        exit 1
    fi
}

# The tests import a quarter of the installed source, so only that part is compiled in advance.
compile_bytecode() {
    local python=(env -u PYTHONDONTWRITEBYTECODE "$prefix/bin/python" -P -W ignore)
    "${python[@]}" -m compileall -qq "$packages"/torch/{cuda,distributed,optim} "$packages"/megatron/{core,bridge/training} &
    "${python[@]}" -c 'import lightning, pytest, torch._dynamo, trio; from transformers import Trainer'
    wait
}

want="$(cat $here/install.sh $here/requirements.txt $here/nvrx.txt | sha256sum) $PWD"
if [ "$(cat "$prefix/packages.stamp" 2>/dev/null)" != "$want" ]; then
    if [ ! -x "$prefix/bin/python" ]; then
        echo "install.sh: installing the CUDA build of torch into build/cuda (about 7 GB)" >&2
        create_environment
    fi
    install -r $here/requirements.txt
    install --upgrade --only-binary :all: --platform "manylinux_2_39_$(uname -m)" \
        --target "$packages" -r $here/nvrx.txt
    compile_bytecode
    echo "$want" >"$prefix/packages.stamp"
fi
if ! cmp -s pyproject.toml "$prefix/perdure.stamp"; then
    install --editable .
    cp pyproject.toml "$prefix/perdure.stamp"
fi
"$prefix/bin/python" -P tests/checkout_modules.py
