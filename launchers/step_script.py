"""The parts of a batch script that runs perdure only inside its step, for example in a container.

The step's first task starts the controller, and the script reads the exit code from the run directory. An image usually
has no Slurm commands, so a second step keeps a shell outside it on each node. If the batch script's node is lost, one
of these shells ends or requeues the job when an agent asks for that (`worker_runtime/agent/allocation.py`).
"""

import shlex
from collections.abc import Sequence

_STEP = """\
# The first task starts the controller, so perdure has to exist only inside the step.
rm -f "$PERDURE_RUN_DIR/started" # this file would make the agents wait for a controller of the script
if [ -n "${{SLURM_ARRAY_JOB_ID:-}}" ]; then # the step may have no scontrol
    export _PERDURE_ARRAY_THROTTLE=$(scontrol show job "$job" | sed -n 's/.* ArrayTaskThrottle=\\([0-9]*\\) .*/\\1/p')
fi
{prepare}srun "${{layout[@]}}" {options} --no-kill --kill-on-bad-exit=0 --wait=0 \\
    perdure run --nproc "$ranks_per_task" --require-dir "$PERDURE_RUN_DIR"{required} -- "$@" &
workers=$! controller=$! # srun forwards SIGUSR1 to the tasks
trap 'ending=yes' TERM # Slurm sends SIGTERM to the tasks too

# If this node is lost, an agent without Slurm's commands leaves the job's exit code in a file for these shells.
release() {{
    local request=$PERDURE_RUN_DIR/release-$SLURM_JOB_ID-${{SLURM_RESTART_COUNT:-0}}
    trap '' USR1
    until [ -e "$request" ] && mv "$request" "$request.taken"; do sleep 2; done
    if [ "$(<"$request.taken")" != 75 ] || ! requeue "$PERDURE_RUN_DIR/bad-nodes"; then scancel "$job"; fi
}}
srun "${{layout[@]}}" --overlap --no-kill --kill-on-bad-exit=0 --wait=0 --job-name=perdure-release \\
    bash -c "$(declare -p job; declare -f query job_field nodes_to_exclude requeue release); release" &>/dev/null &
releasers=$!
trap 'kill "$releasers" 2>/dev/null' EXIT

while alive "$workers" && ! decided; do sleep 0.5; done
if decided; then
    code=$(sed -n 's/^ *"code": *\\([0-9]*\\).*/\\1/p' "$PERDURE_RUN_DIR/verdict.json")
else
    wait "$workers"
    code=$?
fi

# Give the agents and the controller 40 s to exit. If a node has failed, srun would wait until Slurm notices.
for _ in {{1..80}}; do
"""


def step_section(options: Sequence[str], directories: Sequence[str]) -> str:
    """Return the lines that replace the example's from its `srun` to the head of the loop that waits for the agents.

    Args:
        options: Further options of srun.
        directories: The host's directories that the tasks must see at the same path, besides the run directory.
    """
    prepare = f"patiently mkdir -p {shlex.join(directories)}\n" if directories else ""
    required = "".join(f" --require-dir {shlex.quote(each)}" for each in directories)
    return _STEP.format(prepare=prepare, options=shlex.join(options), required=required)
