#!/usr/bin/env bash
# Creates build/cuda-newest with the newest release of torch, this checkout of perdure, and no framework.
# Later runs do nothing unless this script, its requirements or pyproject.toml has changed.
# Requires build/cuda, whose Python and pip it uses.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

here=tests/gpu/newest
prefix=$PWD/build/cuda-newest
install() {
    build/cuda/bin/python -m pip --python "$prefix/bin/python" install -qq --disable-pip-version-check \
        --root-user-action=ignore --no-deps --no-compile "$@"
}

want="$(cat $here/install.sh $here/requirements.txt | sha256sum) $PWD"
if [ "$(cat "$prefix/packages.stamp" 2>/dev/null)" != "$want" ]; then
    echo "install.sh: installing the newest torch into build/cuda-newest (about 5 GB)" >&2
    build/cuda/bin/python -m venv --without-pip "$prefix"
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
