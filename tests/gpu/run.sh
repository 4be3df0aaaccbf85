#!/usr/bin/env bash
# Runs the GPU tests on this machine's GPUs, one at a time, and ends with a report. `bin/test --gpus` calls this script.
# It takes further pytest arguments, and needs two GPUs, but no compiler, no Slurm and no root.
#
# pytest runs in .venv. The jobs run in build/cuda, or with the Python and torch of the environment PERDURE_VENV.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

python3 -I tests/gpu/count_gpus.py

given=${PERDURE_VENV:-}
# The commands under test would reject PERDURE_VENV as an unknown setting, and would take an allocation's nodes for
# their own. Without SLURM_CONF, no test submits a job.
unset PERDURE_VENV PYTHONDONTWRITEBYTECODE "${!SLURM@}"

# Adds this checkout and what the tests' scripts import to the user's environment, and replaces no other package.
install_into() {
    local pip=("$1" -m pip --disable-pip-version-check)
    local check='import os, perdure, pynvml, pytest; assert os.path.samefile(perdure.__path__[0], "api")'
    if ! "$1" -P -c 'import torch; assert torch.version.cuda' 2>/dev/null; then
        echo "test: ERROR: PERDURE_VENV=$given has no CUDA build of torch. Install one there, or unset PERDURE_VENV" >&2
        return 1
    fi
    if ! "$1" -P -c "$check" 2>/dev/null; then
        echo "test: installing perdure and pytest into $given" >&2
        mkdir -p build
        "${pip[@]}" list --format=freeze --exclude perdure >build/gpu-constraints.txt
        "${pip[@]}" install -q --constraint build/gpu-constraints.txt --editable . pytest
    fi
}

if [ -n "$given" ]; then
    TESTS_CUDA_PYTHON=$(realpath --no-symlinks "$given")/bin/python
    export TESTS_CUDA_PYTHON
    install_into "$TESTS_CUDA_PYTHON"
    "$TESTS_CUDA_PYTHON" -P tests/checkout_modules.py
    bin/setup
else
    bin/setup &
    setting_up=$!
    tests/gpu/install.sh
    tests/integrations/megatron/install.sh
    tests/integrations/install.sh cuda
    wait $setting_up
fi

# Unless the arguments name others, the variants of the frameworks' features are left out, because they take longest.
usual="tests/stubcuda tests/gpu tests/integrations/megatron/test_bridge_gpu_memory.py"
exec .venv/bin/python -m pytest --real-gpus -m cuda -o "testpaths=$usual" -rN --junitxml=build/gpu-tests.xml "$@"
