#!/usr/bin/env bash
# Creates build/cuda-newest with the newest releases of Python and torch, this checkout of perdure, and no framework.
# Later runs do nothing unless this script, its requirements or pyproject.toml has changed.
# Requires micromamba.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

here=tests/gpu/newest
version=3.15
prefix=$PWD/build/cuda-newest
install() {
    "$prefix/bin/python" -m pip install -qq --disable-pip-version-check --root-user-action=ignore --no-deps --no-compile "$@"
}

want="$(cat $here/install.sh $here/requirements.txt | sha256sum) $PWD"
if [ "$(cat "$prefix/packages.stamp" 2>/dev/null)" != "$want" ]; then
    echo "install.sh: installing Python $version and the newest torch into build/cuda-newest (about 5 GB)" >&2
    if [ ! -x "$prefix/bin/python$version" ]; then
        rm -rf "$prefix"
        micromamba create -q -y -p "$prefix" -c conda-forge python=$version pip
    fi
    install -r $here/requirements.txt
    # The tests import a small part of the installed source, so only that part is compiled in advance.
    env -u PYTHONDONTWRITEBYTECODE "$prefix/bin/python" -P -W ignore \
        -c 'import pytest, torch._dynamo, torch.distributed.checkpoint, torch.distributed.fsdp, trio'
    echo "$want" >"$prefix/packages.stamp"
fi
if ! cmp -s pyproject.toml "$prefix/perdure.stamp"; then
    install --editable .
    cp pyproject.toml "$prefix/perdure.stamp"
fi
"$prefix/bin/python" -P tests/checkout_modules.py
