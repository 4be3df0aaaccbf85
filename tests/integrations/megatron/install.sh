#!/usr/bin/env bash
# Creates build/py312 with Python 3.12, torch for CPUs, the current Megatron Bridge, and this checkout of perdure.
# Later runs do nothing unless this script, its requirements or pyproject.toml has changed. Requires micromamba.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

here=tests/integrations/megatron
prefix=$PWD/build/py312
install() { "$prefix/bin/python" -m pip install -q --disable-pip-version-check --root-user-action=ignore --no-deps "$@"; }

want="$(cat $here/install.sh $here/requirements-py312.txt | sha256sum) $PWD"
if [ "$(cat "$prefix/packages.stamp" 2>/dev/null)" != "$want" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "install.sh: ERROR: the tests of Megatron Bridge need micromamba in PATH" >&2
        exit 1
    fi
    echo "install.sh: installing Megatron Bridge into build/py312 (about 3 GB)" >&2
    rm -rf "$prefix"
    micromamba create -q -y -p "$prefix" -c conda-forge python=3.12 pytorch-cpu=2.13.0 pip
    install -r $here/requirements-py312.txt
    # This wheel asks for glibc 2.39, but the checkpoint code that Megatron uses is pure Python.
    install --only-binary :all: --platform "manylinux_2_39_$(uname -m)" \
        --target "$prefix/lib/python3.12/site-packages" nvidia-resiliency-ext==0.7.1
    echo "$want" >"$prefix/packages.stamp"
fi
if ! cmp -s pyproject.toml "$prefix/perdure.stamp"; then
    install --editable .
    cp pyproject.toml "$prefix/perdure.stamp"
fi
