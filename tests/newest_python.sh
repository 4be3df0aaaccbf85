#!/usr/bin/env bash
# Runs tests with Python 3.14, the newest torch and the frameworks, in build/python-newest, which micromamba creates:
#   tests/newest_python.sh PYTEST ARGUMENTS
# The GPU tests use this Python too, with the stub drivers that bin/test --all builds for the newest torch.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

version=3.14
prefix=$PWD/build/python-newest
python=$prefix/bin/python
install() {
    "$python" -m pip install -qq --disable-pip-version-check --root-user-action=ignore --no-deps --no-compile "$@"
}

# Prints the pins of the newest torch, the frameworks and the test tools. A package's first pin counts.
requirements() {
    {
        cat tests/gpu/newest/requirements.txt tests/gpu/requirements.txt
        grep '^peft' constraints.txt
    } | awk -F == '!/^#/ && !seen[$1]++'
}

want="$version $(requirements | sha256sum) $PWD"
if [ "$(cat "$prefix/packages.stamp" 2>/dev/null)" != "$want" ]; then
    echo "newest_python.sh: installing Python $version and the newest torch into build/python-newest (about 7 GB)" >&2
    [ -x "$prefix/bin/python$version" ] || micromamba create -q -y -p "$prefix" -c conda-forge python=$version pip
    install -r <(requirements)
    # This wheel asks for glibc 2.39, but the checkpoint code that Megatron uses is pure Python.
    install --upgrade --only-binary :all: --platform "manylinux_2_39_$(uname -m)" \
        --target "$prefix/lib/python$version/site-packages" nvidia-resiliency-ext==0.7.1
    echo "$want" >"$prefix/packages.stamp"
fi
if ! cmp -s pyproject.toml "$prefix/perdure.stamp"; then
    install --editable .
    cp pyproject.toml "$prefix/perdure.stamp"
fi
"$python" -P tests/checkout_modules.py
PERDURE_VENV=$prefix tests/integrations/install.sh newest
export TESTS_CUDA_PYTHON=$python STUBCUDA_BUILD=$PWD/build/stubcuda-newest
unset PYTHONDONTWRITEBYTECODE
exec "$python" -m pytest "$@"
