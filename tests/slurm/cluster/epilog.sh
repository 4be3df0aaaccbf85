#!/bin/bash
# Clears a node's /dev/shm after its last job, as many sites do. slurm-up.sh links it into the cluster's directory.
# Unlike a step, it sees the /dev/shm of this machine, of which the node has one subdirectory.
set -eu
PATH=/usr/bin:/bin
cluster=${0%/*}
node=$SLURMD_NODENAME
# Each running step has an open socket. The files of these also remain after a crash.
if grep -F " $cluster/spool/$node/${node}_" /proc/net/unix | grep -qvF "/${node}_$SLURM_JOB_ID."; then
    exit 0
fi
find "$cluster/nodes/$node/shm/" -mindepth 1 -delete || true # a failed epilog would drain the node
