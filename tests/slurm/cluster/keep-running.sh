#!/bin/bash
# keep-running.sh slurmd -N NODE [ARGUMENT...]: starts a node's daemon in the background, and again if it crashes.
# slurmd has been seen to end with a segmentation fault. Running jobs survive a restart of their daemon.
# Each crash is recorded in log/crashes.log, which the report of a failed test quotes.
# A daemon that is killed stays down, because tests and slurm-down.sh do that on purpose.
set -u
cluster=$(realpath "$(dirname "$SLURM_CONF")/..")
crashes=$cluster/log/crashes.log
step_daemon=$cluster/nodes/$3/slurmstepd
max_crashes=10

supervise() {
  local code signal
  for _ in $(seq $max_crashes); do
    "$@" -D -d "$step_daemon"
    code=$?
    [ $code -gt 128 ] || return
    signal=$(kill -l $code)
    case $signal in
    SEGV | ABRT | BUS | ILL | FPE) echo "$(date +%T) $* crashed with SIG$signal" >>"$crashes" ;;
    *) return ;;
    esac
  done
}

ulimit -c 0 # a core file would land in the caller's working directory
set -m # the daemon gets a process group of its own, so that it outlives the caller
supervise "$@" </dev/null >/dev/null 2>&1 &
