#!/usr/bin/env bash
# Unpacks User-Mode Linux and the NFS tools into build/nfs. Needs Debian on x86-64.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
release=$(. /etc/os-release && echo "$VERSION_CODENAME")
exec tests/unpack-debian.sh "$release" build/nfs user-mode-linux nfs-kernel-server kmod
