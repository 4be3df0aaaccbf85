#!/bin/bash
# Trains under perdure on Slurm: one agent on each node, and the controller beside them in this script.
#
#     sbatch examples/slurm/job.sbatch                             # examples/train_gpt.py
#     sbatch --nodes=16 examples/slurm/job.sbatch python train.py  # your own trainer
#
# The folder where sbatch is called must be shared by all nodes, and `perdure` and `python` must be in PATH. Why each
# option is there, and what the exit codes mean: docs/slurm.md.

#SBATCH --job-name=perdure
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

set -u
ranks_per_task=${RANKS_PER_TASK:-2} # as many as a node has GPUs
export SLURM_OOM_KILL_STEP=0 # one rank that runs out of memory must not end the step on all nodes
export PERDURE_RUN_DIR=${PERDURE_RUN_DIR:-$PWD/perdure-runs/$SLURM_JOB_ID}
grep -qs '^save *=' perdure.toml || # what is exported counts more than that file
    export PERDURE_SAVE=${PERDURE_SAVE:-$PERDURE_RUN_DIR/checkpoints} PERDURE_SAVE_INTERVAL=${PERDURE_SAVE_INTERVAL:-20}
[ $# -gt 0 ] || set -- python examples/train_gpt.py

# A verdict of an earlier start of this job is older than this mark.
mark=$PERDURE_RUN_DIR/started
mkdir -p -m 700 "$PERDURE_RUN_DIR" && : >"$mark" || exit 78
decided() { [ "$PERDURE_RUN_DIR/verdict.json" -nt "$mark" ]; }

say() { echo "job.sbatch: $*" >&2; }
alive() { kill -0 "$1" 2>/dev/null; }

# What Slurm tells this script goes on to the controller. To srun it must not: SIGTERM makes srun kill every task at once.
ending='' controller=''
pass_on() { say "passing SIG$1 on to the controller"; [ -z "$controller" ] || kill "-$1" "$controller" 2>/dev/null; }
trap 'pass_on USR1' USR1
trap 'ending=yes; pass_on TERM' TERM

if [ "${SLURM_HET_SIZE:-1}" -gt 1 ]; then # a heterogeneous job: one step in all of its components
    layout=(--het-group="0-$((SLURM_HET_SIZE - 1))")
else
    layout=(--nodes="$SLURM_JOB_NUM_NODES" --ntasks-per-node="$SLURM_NTASKS_PER_NODE" --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
fi
srun "${layout[@]}" --no-kill --kill-on-bad-exit=0 --wait=0 perdure run --nproc "$ranks_per_task" -- "$@" &
workers=$!

# The controller: training does not notice when it dies, and it goes on where it was when it is started again.
# When srun has ended, no agent is left and none will come: unless the controller ends by itself soon, it is told to.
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
        sleep 0.5 # a trap runs when this is over
    done
    wait "$controller"
    code=$?
    if [ "$code" -le 128 ] && [ "$code" != 70 ]; then break; fi
    if decided || [ -n "$ending$forced" ] || [ $((++deaths)) -gt 20 ]; then break; fi
    say "the controller was killed or has failed (code $code); starting it again"
done
if [ -n "$forced" ]; then
    wait "$workers"
    code=$?
    say "srun ended with code $code before the job did"
fi

# The agents leave within moments. One on a node that is gone never will, and srun waits for it until Slurm has noticed.
for _ in {1..20}; do
    alive "$workers" || break
    sleep 0.5
done
if alive "$workers"; then
    say "srun still waits for a task; ending it"
    kill -TERM "$workers"
fi

# 75 is the only code that asks for another attempt. Slurm queues nothing again that ends by itself, so this must. It does so
# after a preemption with a GraceTime, too: then Slurm tells the tasks alone, and this script has heard nothing.
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID} # the id alone may be the whole array's
preempted() { [ -z "$ending" ] && [[ $(squeue --noheader --jobs="$job" --Format=PreemptTime) == 2* ]]; }
if [ "$code" = 75 ] || { [ "$code" = 143 ] && preempted; }; then
    say "queueing the job again"
    scontrol requeue "$job" && sleep 60
fi
exit "$code"
