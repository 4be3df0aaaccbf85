#!/bin/bash
# Build the stub into build/stubcuda if it is out of date. Needs build/cuda, whose wheels have all the headers.
#   install.sh newest    builds it for build/cuda-newest, into build/stubcuda-newest
set -euo pipefail
cd "$(dirname "$(realpath "$0")")"

environment=build/cuda${1:+-$1}
python=../../$environment/bin/python
out=../../build/stubcuda${1:+-$1}

if [ "$(uname -m)" != x86_64 ]; then
  echo "the stub drivers need x86-64" >&2
  exit 1
fi
if ! command -v g++ >/dev/null || ! command -v make >/dev/null; then
  echo "the stub drivers need g++ and make" >&2
  exit 1
fi
if [ ! -x "$python" ]; then
  echo "the stub drivers need the CUDA build of torch in $environment" >&2
  exit 1
fi

mkdir -p "$out"
flock "$out" make --jobs="$(nproc)" PYTHON="$python" OUT="$out"
