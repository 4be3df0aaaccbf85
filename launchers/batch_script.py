"""Generates a Slurm batch script from the example that the manual shows and the tests run.

Only the job-specific lines are replaced, so the rest stays exactly as tested. The script carries its settings,
so it runs the same job whatever perdure.toml, the environment and the working directory are when it is submitted.
"""

import re
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from ..protocol.config.bridge import FIELDS
from ..protocol.settings import KNOBS

EXAMPLE = Path(__file__).with_name("job.sbatch")
REQUEUE_FUNCTIONS = Path(__file__).with_name("requeue.sh")

CPUS_OF_A_RANK = 4
"""CPUs per rank, for the trainer, NCCL's proxy thread, the checkpoint writer and one data loader worker.

This is a minimum, because Slurm rejects a request above a node's size, and the script may be generated without access
to the cluster. `slurm_site.py` reports if the partition has far more CPUs for each GPU.
"""

DIVIDES_CPUS = "SLURM_JOB_CPUS_PER_NODE"
"""A script has this word unless the user has set the number of CPUs."""
_COUNTS_CPUS = re.compile("--(cpus-per-|tres-per-task|hint|threads-per-core|ntasks-per-core|mem-per-cpu)")
"""Options of srun that set the step's CPUs, or with which a step with all CPUs may not fit into its job."""

NO_REQUEUE = (
    "Slurm will refuse to requeue this job, because of --no-requeue or the cluster's policy: "
    "submit it with --requeue, or run: scontrol update JobId={job} Requeue=1"
)

_STEP = """\
# The first task starts the controller, so perdure has to exist only inside the step.
rm -f "$PERDURE_RUN_DIR/started" # this file would make the agents wait for a controller of the script
if [ -n "${{SLURM_ARRAY_JOB_ID:-}}" ]; then # the step may have no scontrol
    export _PERDURE_ARRAY_THROTTLE=$(scontrol show job "$job" | sed -n 's/.* ArrayTaskThrottle=\\([0-9]*\\) .*/\\1/p')
fi
scontrol show job "$job" | grep -q ' Requeue=0 ' && log "{no_requeue}" &
{prepare}srun "${{layout[@]}}" {options} --no-kill --kill-on-bad-exit=0 --wait=0 \\
    {command} --nproc "$ranks_per_task" --require-dir "$PERDURE_RUN_DIR"{required} -- "$@" &
workers=$! controller=$! # srun forwards SIGUSR1 to the tasks
trap 'ending=yes' TERM # Slurm sends SIGTERM to the tasks too

# If this node is lost, an agent without Slurm's commands leaves the job's exit code in a file for these shells.
release() {{
    local request=$PERDURE_RUN_DIR/release-$SLURM_JOB_ID-${{SLURM_RESTART_COUNT:-0}}
    trap '' USR1
    until [ -e "$request" ] && mv "$request" "$request.taken"; do sleep 2; done
    if [ "$(<"$request.taken")" != 75 ] || ! requeue "$PERDURE_RUN_DIR/bad-nodes"; then insist scancel "$job"; fi
}}
# With memory per CPU, --overlap alone would leave this step no memory.
srun "${{layout[@]}}" --overlap --mem=0 --no-kill --kill-on-bad-exit=0 --wait=0 --job-name=perdure-release \\
    bash -c "$(declare -p job; declare -f insist query job_field nodes_to_exclude ends_by_preemption request_requeue)
        $(declare -f requeue release); release" &>/dev/null &
releasers=$!
trap 'kill "$releasers" 2>/dev/null' EXIT

while alive "$workers" && ! decided; do sleep 0.5; done
trap '' TERM # Slurm also signals the commands that follow
if decided; then
    code=$(sed -n 's/^ *"code": *\\([0-9]*\\).*/\\1/p' "$PERDURE_RUN_DIR/verdict.json")
else
    wait "$workers"
    code=$?
fi
forced=$(decided || [ -n "$ending" ] || echo yes) # a step that `scancel --full` has killed is not requeued

# Give the agents and the controller 40 s to exit. If a node has failed, srun would wait until Slurm notices.
for _ in {{1..80}}; do
"""


class JobRequest(msgspec.Struct, frozen=True):
    """The resources, command and settings of a Slurm job."""

    nodes: int
    """The number of nodes, including hot spares."""
    nproc: int
    """Ranks on each node."""
    notice_s: int
    """Seconds before the time limit at which Slurm signals the job."""
    program: Sequence[str]
    knobs: Mapping[str, str]
    """The values of all settings that were given, keyed by environment variable. The job ignores any others."""
    options: Mapping[str, str] = {}
    """Additional sbatch options, such as `--partition`, with their values. They override those in the example."""
    environ: Mapping[str, str] = {}
    """The environment that `knobs` were read from. The script reports variables that have changed since."""
    srun_options: Sequence[str] = ()
    """Additional srun options, such as `--container-image=IMAGE`. With any, perdure runs only inside the step."""
    directories: Sequence[str] = ()
    """With `srun_options`, the host's directories that the tasks must see, besides the run directory."""
    framework: str | None = None
    """The value of `--framework` for `perdure run`."""
    prefix: Sequence[str] = ()
    """A command that starts `perdure run`, such as `apptainer exec IMAGE`. The host then needs no perdure."""


def batch_script(request: JobRequest, example: str) -> str:
    """Return the Slurm batch script for `request`. `example` is the text of `job.sbatch`."""
    cpus = request.nproc * CPUS_OF_A_RANK
    options = {
        "--nodes": f"{request.nodes}",
        "--cpus-per-task": f"{cpus}",
        "--signal": f"B:USR1@{request.notice_s}",
    }
    script = _replace(r"(?:^#     .*\n)+#\n", "", example)
    script = _replace(r"\$\{RANKS_PER_TASK:-\d+\}", f"{request.nproc}", script)
    # The parts are edited separately, so that no pattern is searched in the user's text.
    head, middle, _, tail = re.split(r"(?<=\n)(?=\nset -u\n)|(?<= \|\| set -- )|(?<=train_gpt\.py)(?=\n)", script)
    for name, value in (options | dict(request.options)).items():
        line = f"#SBATCH {name}={_directive_value(value)}\n" if value else f"#SBATCH {name}\n"
        own = rf"^#SBATCH {re.escape(name)}(?:=.*)?\n"
        head = _replace(own, line, head) if re.search(own, head, re.MULTILINE) else head + line
    middle = _replace(r"^(?=export PERDURE_RUN_DIR=)", _settings(request), middle)
    if "--cpus-per-task" in request.options or any(map(_COUNTS_CPUS.match, request.srun_options)):
        tail = _replace(r'^    #.*\n    if \[ "\$cpus" = (?:.*\n)+?    fi\n', "", tail)
    else:
        tail = _replace(r'(?<=if \[ "\$cpus" = )\d+', f"{cpus}", tail)
    command = ["perdure", "run", "--framework", request.framework] if request.framework else ["perdure", "run"]
    if request.srun_options or request.prefix:
        head = head.replace("this script runs the controller", "the first one runs the controller", 1)
        tail = _replace(r"/started$", "/submitted", tail)  # agents take `started` to mean that the script has one
        tail = _with_requeue_functions(tail)
        step = step_section(request.srun_options, request.directories, [*request.prefix, *command])
        tail = _replace(r"^srun (?:.*\n)+?for _ in \{1\.\.20\}; do\n", step, tail)
    else:
        tail = _replace(r"perdure run(?= --nproc )", shlex.join(command), tail)
    return head + middle + shlex.join(request.program) + tail


def requeue_command(lists: Sequence[Path], exit_code: int | None = None, killed: Path | None = None) -> tuple[str, ...]:
    """Return a command that requeues the calling Slurm job.

    Args:
        lists: Files that list bad nodes.
        exit_code: If given, the command requeues only a job that should continue after this code, and exits with it.
        killed: The run directory of a job whose step has ended before it. `exit_code` is then srun's.
    """
    call = "requeue" if exit_code is None else f"requeue_after {exit_code}"
    if killed is not None:
        call = f"requeue_killed {exit_code} {shlex.quote(str(killed))}\n{call}"
    script = f"trap '' TERM\n{REQUEUE_FUNCTIONS.read_text()}{call} \"$@\""
    return "bash", "-c", script, "perdure requeue", *map(str, lists)


def _with_requeue_functions(script: str) -> str:
    """Replace the example's `perdure requeue` with its shell functions, for a host on which perdure may not exist."""
    calls = '[ -z "$forced" ] || requeue_killed "$code" "$PERDURE_RUN_DIR"\n'
    calls += '[ "$code" = 0 ] || requeue_after "$code" "$PERDURE_RUN_DIR/bad-nodes"'
    script = _replace(r"^.* \|\| perdure requeue --exit-code .*$", calls, script)
    return _replace(r"^(?=# Forward Slurm's signals)", REQUEUE_FUNCTIONS.read_text() + "\n", script)


def _directive_value(value: str) -> str:
    """Quote a value for an #SBATCH line. Unlike a shell, sbatch takes a backslash as an escape inside any quotes."""
    return value if re.fullmatch(r"[^\s\"'\\#]+", value) else '"' + re.sub(r'(["\\])', r"\\\1", value) + '"'


SETTINGS = """
# These are the settings that `perdure slurm` validated. The job ignores perdure.toml and the settings in the
# environment of sbatch. To change a setting, run `perdure slurm` again.
for name in {names} "${{!PET_@}}" RANKS_PER_TASK; do
    case ${{!name+$name=${{!name}}}} in
        {unchanged}) ;;
        *) echo "job.sbatch: ignoring $name, because this script has its own settings" >&2 ;;
    esac
    unset "$name"
done
export PERDURE_CONFIG=/dev/null
{exports}
"""


def _settings(request: JobRequest) -> str:
    """Return the shell commands that make the settings of `request` the job's only ones."""
    names = sorted(name.upper() for name in ("agents", "config", "controller", *KNOBS, *FIELDS))
    read = (f"PERDURE_{name}" for name in names if name not in ("AGENTS", "CONTROLLER"))
    unchanged = ["", f"RANKS_PER_TASK={request.nproc}"]
    unchanged += [f"{name}={request.environ[name]}" for name in read if name in request.environ]
    exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in request.knobs.items())
    if run_dir := request.environ.get("PERDURE_RUN_DIR"):
        exports += f'[ -n "${{PERDURE_RUN_DIR:-}}" ] || PERDURE_RUN_DIR={shlex.quote(str(Path(run_dir).absolute()))}\n'
    listed = " \\\n    ".join(textwrap.wrap(" ".join(f"PERDURE_{name}" for name in names), 104))
    return SETTINGS.format(names=listed, unchanged=" | ".join(map(shlex.quote, unchanged)), exports=exports)


def _replace(pattern: str, text: str, script: str) -> str:
    changed, count = re.subn(pattern, lambda _: text, script, flags=re.MULTILINE)
    if count != 1:
        raise ValueError(f"{EXAMPLE} has {count} places that match {pattern!r}, and needs one")
    return changed


LAST = "--kill-on-bad-exit=0"
"""The last option of the srun that starts the ranks."""

AROUND_SRUN = f"""\
srun() {{
    local srun word skip='' same=()
    srun=$(type -P srun)
    case " $* " in *" {LAST} "*) ;; *) "$srun" "$@" && return 0 || return $? ;; esac
    set +evx
    unset TORCHX_MAX_RETRIES # NeMo-Run's: the controller counts attempts
    for word in "$@"; do # the controller gets the same options, and so the same container, but not its output
        case $word in
            {LAST}) break ;;
            --output | --error | --mem-per-[cg]pu) skip=yes ;;
            --mem-per-[cg]pu=*) ;;
            *) [ -n "$skip" ] || same+=("$word"); skip='' ;;
        esac
    done
    same+=(--no-kill --overlap --mem=0 --nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME")
"""


def srun_function() -> str:
    """Return a shell function that replaces `srun` in batch scripts that other tools generate.

    An `srun` whose last option is LAST starts the agents. For that call, the function also runs the controller and
    exits with the job's exit code, using code taken from the example script. Other `srun` calls are passed through.
    """
    _, begin, body = EXAMPLE.read_text().partition("export SLURM_OOM_KILL_STEP")
    body = _replace(r"^\[ \$# -gt 0 \] .*\n\n", "", begin + body)
    body = _with_requeue_functions(body)
    body = _replace(r"^if \[ (?:.*\n)+?srun .* &$", '"$srun" "$@" &', body)
    body = _replace(r"perdure controller &$", '"$srun" "${same[@]}" perdure controller &', body)
    # Slurm signals the controller's step directly; forwarding SIGTERM to its srun would only kill it.
    body = _replace(r"; pass_on TERM' TERM$", "' TERM", body)
    return f"{AROUND_SRUN}{body}}}\n"


def step_section(
    options: Sequence[str], directories: Sequence[str], command: Sequence[str] = ("perdure", "run")
) -> str:
    """Return the lines that replace the example's from its `srun` to the head of the loop that waits for the agents.

    The step's first task starts the controller, and the script reads the exit code from the run directory. An image
    usually has no Slurm commands, so a second step keeps a shell outside it on each node. If the batch script's node is
    lost, one of these shells ends or requeues the job when an agent asks for that
    (`worker_runtime/agent/allocation.py`).

    Args:
        options: Further options of srun.
        directories: The host's directories that the tasks must see at the same path, besides the run directory.
        command: The start of each task's command line.
    """
    prepare = f"patiently mkdir -p {shlex.join(directories)}\n" if directories else ""
    required = "".join(f" --require-dir {shlex.quote(each)}" for each in directories)
    return _STEP.format(
        no_requeue=NO_REQUEUE.format(job="$job"),
        prepare=prepare,
        options=shlex.join(options),
        command=shlex.join(command),
        required=required,
    )
