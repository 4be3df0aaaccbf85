#!/bin/bash
# Clears a node's /dev/shm after its last job, as many sites do. slurm-up.sh links it into the cluster's directory.
# Unlike a step, it sees the /dev/shm of this machine, of which the node has one subdirectory.
set -eu
shopt -s nullglob
PATH=/usr/bin:/bin
cluster=${0%/*}
node=$SLURMD_NODENAME
for step in "$cluster/spool/$node/$node"_*; do
    [[ $step == *_"$SLURM_JOB_ID".* ]] || exit 0
done
find "$cluster/nodes/$node/shm/" -mindepth 1 -delete || true # a failed epilog would drain the node
