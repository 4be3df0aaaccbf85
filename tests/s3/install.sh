#!/usr/bin/env bash
# Installs the S3 server of the tests, MinIO from conda-forge, into build/packages/s3-server.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

want=minio-server=2025.01.20.14.49.07
mkdir -p build/packages
target=$(realpath build/packages)/s3-server
[ "$(cat "$target/packages.stamp" 2>/dev/null)" != "$want" ] || exit 0
command -v micromamba >/dev/null || { echo "micromamba must be in PATH, to install the S3 server of the tests" >&2; exit 1; }
rm -rf "$target"
micromamba create -q -y -p "$target" --override-channels -c conda-forge "$want" >/dev/null
echo "$want" >"$target/packages.stamp"
