#!/usr/bin/env bash
# Runs a command beside a cluster of Slurm 24.11, from Debian 13. Needs root on Debian, and installs nothing:
#   tests/slurm/cluster/with-newer-slurm.sh .venv/bin/python -m pytest tests/slurm
# The cluster has its own namespaces, in which the unpacked packages cover /usr. It ends with the command.
set -euo pipefail
tests=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
packages=$tests/../build/newer-slurm

if [ $$ != 1 ]; then
    "$tests/unpack-debian.sh" trixie "$packages" munge slurmctld slurmd slurm-client
    exec unshare --net --mount --uts --pid --fork --kill-child --mount-proc "$0" "$@"
fi

ip link set lo up
ip address add 127.0.0.2/8 dev lo # with only 127.0.0.1, getaddrinfo gives Slurm no IPv4 address
hostname localhost
shopt -s nullglob
for program in "$packages"/root/usr/sbin/*-wlm; do
    ln -sf "${program##*/}" "${program%-wlm}" # as update-alternatives would
done
mount -t overlay overlay -o "lowerdir=$packages/root/usr:/usr" /usr
for plugins in /usr/lib/*/slurm-wlm; do
    mount --bind "$packages/root$plugins" "$plugins" # hides the incompatible plugins of an installed Slurm
done

SLURMLAB_DIR=$(mktemp -d)
export SLURMLAB_DIR
trap 'rm -rf "$SLURMLAB_DIR"' EXIT
bash "$tests/slurm/cluster/slurm-up.sh"
# shellcheck disable=SC1091
. "$SLURMLAB_DIR/env"
"$@"
