#!/bin/bash
# Trains under perdure on Slurm. srun starts one agent on each node, and this script runs the controller.
#
#     PERDURE_SAVE=$PWD/ckpt PERDURE_SAVE_INTERVAL=20 PERDURE_MOST_RECENT_K=3 sbatch examples/slurm/job.sbatch  # examples/train_gpt.py
#     sbatch --nodes=16 examples/slurm/job.sbatch python train.py  # your own trainer, with settings in perdure.toml
#
# Run sbatch from a directory that all nodes share, with `perdure` and `python` in PATH.
# docs/slurm.md explains each option and the exit codes.

#SBATCH --job-name=perdure
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

set -u
ranks_per_task=${RANKS_PER_TASK:-2} # the number of GPUs per node
export SLURM_EXPORT_ENV=ALL # the agents need this script's variables, even after sbatch --export=NONE
export SLURM_OOM_KILL_STEP=0 # one rank that runs out of memory must not end the step on all nodes
export PERDURE_RUN_DIR=${PERDURE_RUN_DIR:-$PWD/perdure-runs/$SLURM_JOB_ID}
[ $# -gt 0 ] || set -- python examples/train_gpt.py

# Run a command that writes to a directory. A requeued job has used it before, so that job waits out an outage.
patiently() {
    for _ in {1..120}; do
        "$@" && return
        [ "${SLURM_RESTART_COUNT:-0}" -gt 0 ] || exit 78
        sleep 5
    done
    exit 92
}

# A verdict.json older than this marker file is from an earlier attempt of the job.
mark=$PERDURE_RUN_DIR/started
make_mark() { (umask go-w && mkdir -p "$PERDURE_RUN_DIR") && : >"$mark"; }
patiently make_mark
decided() { [ "$PERDURE_RUN_DIR/verdict.json" -nt "$mark" ]; }

log() { echo "job.sbatch: $*" >&2; }
alive() { kill -0 "$1" 2>/dev/null; }

# Forward Slurm's signals to the controller, which logs them. Do not signal srun: on SIGTERM it kills every task immediately.
ending='' controller=''
pass_on() { [ -z "$controller" ] || kill "-$1" "$controller" 2>/dev/null; }
trap 'pass_on USR1' USR1
trap 'ending=yes; pass_on TERM' TERM

if [ "${SLURM_HET_SIZE:-1}" -gt 1 ]; then # a heterogeneous job: one step in all of its components
    unset SLURM_NTASKS SLURM_NPROCS # Slurm 24.11 would apply the first component's number to all
    layout=(--het-group="0-$((SLURM_HET_SIZE - 1))")
else
    cpus=${SLURM_CPUS_PER_TASK:-1}
    # This script's own request is a minimum, so the tasks share all CPUs of the smallest node.
    if [ "$cpus" = 8 ] && [ -z "${SRUN_CPUS_PER_TASK:-}${SLURM_HINT:-}${SLURM_THREADS_PER_CORE:-}" ]; then
        smallest=$(tr , '\n' <<<"${SLURM_JOB_CPUS_PER_NODE:-0}" | cut -d '(' -f 1 | sort -n | head -n 1) # such as 224(x15),112
        share=$((smallest / SLURM_NTASKS_PER_NODE))
        [ "$share" -le "$cpus" ] || cpus=$share
        unset SLURM_CPUS_PER_TASK # srun would warn that the step may never run
    fi
    layout=(--nodes="$SLURM_JOB_NUM_NODES" --ntasks-per-node="$SLURM_NTASKS_PER_NODE" --cpus-per-task="$cpus")
fi
srun "${layout[@]}" --no-kill --kill-on-bad-exit=0 --wait=0 perdure run --nproc "$ranks_per_task" -- "$@" &
workers=$!

# Restart the controller if it dies. Training continues meanwhile, and the new controller resumes from its journal.
# Once srun has exited, no agents are left: the controller gets SIGTERM after 10 s, and SIGKILL after 20 s.
deaths=0 deserted=0 forced=''
while :; do
    perdure controller &
    controller=$!
    while alive "$controller"; do
        alive "$workers" || deserted=$((deserted + 1))
        case $deserted in
            20) forced=yes && kill -TERM "$controller" ;;
            40) kill -KILL "$controller" ;;
        esac
        sleep 0.5 # traps run after the sleep returns
    done
    wait "$controller"
    code=$?
    if [ "$code" -le 128 ] && [ "$code" != 70 ]; then break; fi
    if decided || [ -n "$ending$forced" ] || [ $((++deaths)) -gt 20 ]; then break; fi
    log "the controller was killed or failed (exit code $code); restarting it"
    export _PERDURE_CONTROLLER_RESTARTED=yes # the ranks are training, so it waits for a frozen run directory
done
if [ -n "$forced" ]; then
    wait "$workers"
    code=$?
    log "srun exited with code $code before the job finished"
fi

# Give the agents 10 s to exit. If a node has failed, srun would wait for its agent until Slurm notices.
for _ in {1..20}; do
    alive "$workers" || break
    sleep 0.5
done
if alive "$workers"; then
    log "srun still waits for a task; terminating srun"
    kill -TERM "$workers"
fi

# Have the job requeued after code 75, a preemption or a killed step.
trap '' TERM USR1 # the controller is gone, and a requeue signals this script too
[ "$code" = 0 ] || perdure requeue --exit-code "$code"
exit "$code"
