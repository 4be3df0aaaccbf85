#!/usr/bin/env bash
# Runs each part of `bin/test --gpus` at its smallest size, with the stub drivers in the role of a machine with one GPU.
# The command runs in a copy of the checkout that has no build/, and in a namespace that has no network.
# This needs root, build/cuda and the stub drivers. Further arguments go to the command.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/checkout"
tar --create --exclude={./build,./.venv,./.git,__pycache__} . | tar --extract --directory="$scratch/checkout"
# build/cuda has all other packages. pip needs setuptools to install the checkout.
build/cuda/bin/python -m pip download -qq --no-deps --dest="$scratch/wheels" setuptools -r tests/gpu/ft_launcher.txt

PERDURE_VENV=$PWD/build/cuda STUBCUDA_GPUS=1 unshare --net sh -c 'ip link set lo up && exec "$@"' - \
    tests/stubcuda/run "$scratch/checkout/bin/test" --gpus --smallest --wheels="$scratch/wheels" "$@"
