#!/usr/bin/env bash
# Runs a command beside a cluster that ends with it. Both have their own network, pids and /dev/shm, so several can run
# at once. Needs root on Debian, and takes the variables of slurm-up.sh:
#   SLURMLAB_RELEASE=bookworm tests/slurm/cluster/with-slurm.sh .venv/bin/python -m pytest tests/slurm
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")

if [ $$ != 1 ]; then
    "$here/install.sh" "${SLURMLAB_RELEASE:-}" >/dev/null # the namespaces have no route to a mirror
    exec unshare --net --mount --uts --pid --fork --kill-child --mount-proc "$0" "$@"
fi

ip link set lo up
ip address add 127.0.0.2/8 dev lo # with only 127.0.0.1, getaddrinfo gives Slurm no IPv4 address
hostname localhost
mount -t tmpfs tmpfs /dev/shm

SLURMLAB_DIR=$(mktemp -d)
export SLURMLAB_DIR
trap 'rm -rf "$SLURMLAB_DIR" || rm -rf "$SLURMLAB_DIR"' EXIT # slurmctld may just be saving its state
bash "$here/slurm-up.sh"
# shellcheck disable=SC1091
. "$SLURMLAB_DIR/env"
"$@"
