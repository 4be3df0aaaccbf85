#!/bin/bash
# Stands in for slurmstepd, and gives each step the /dev/shm and the boot ID of its node. slurm-up.sh links it into each
# node's directory. A step sees all other mounts that this machine has when the step begins.
node=${0%/*}
exec unshare --mount sh -ec '
    mount --bind "$0/shm/" /dev/shm
    mount --bind "$0/boot_id" /proc/sys/kernel/random/boot_id
    exec "$0/../../slurm/bin/slurmstepd" "$@"' "$node" "$@"
