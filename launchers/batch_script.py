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
from .step_script import step_section

EXAMPLE = Path(__file__).with_name("job.sbatch")

CPUS_OF_A_RANK = 4
"""CPUs per rank, for the trainer, NCCL's proxy thread, the checkpoint writer and one data loader worker.

This is a minimum, because Slurm rejects a request above a node's size, and the script may be generated without access
to the cluster. `slurm_site.py` reports if the partition has far more CPUs for each GPU.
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


def batch_script(request: JobRequest, example: str) -> str:
    """Return the Slurm batch script for `request`. `example` is the text of `job.sbatch`."""
    options = {
        "--nodes": f"{request.nodes}",
        "--cpus-per-task": f"{request.nproc * CPUS_OF_A_RANK}",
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
    if request.srun_options:
        head = head.replace("this script runs the controller", "the first one runs the controller", 1)
        tail = _replace(r"/started$", "/submitted", tail)  # agents take `started` to mean that the script has one
        step = step_section(request.srun_options, request.directories)
        tail = _replace(r"^srun (?:.*\n)+?for _ in \{1\.\.20\}; do\n", step, tail)
    if request.framework:
        tail = _replace(r'(?<=perdure run )(?=--nproc "\$ranks_per_task")', f"--framework {request.framework} ", tail)
    return head + middle + shlex.join(request.program) + tail


def requeue_command(lists: Sequence[Path]) -> tuple[str, ...]:
    """Return a command that requeues the calling Slurm job as the example does. `lists` are files of bad nodes."""
    (functions,) = re.findall(r"^job=(?:.*\n)+?\)\n", EXAMPLE.read_text(), re.MULTILINE)
    return "bash", "-c", f"trap '' TERM\n{functions}requeue \"$@\"", "perdure requeue", *map(str, lists)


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
            --output | --error) skip=yes ;;
            *) [ -n "$skip" ] || same+=("$word"); skip='' ;;
        esac
    done
    same+=(--no-kill --overlap --nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME")
"""


def srun_function() -> str:
    """Return a shell function that replaces `srun` in batch scripts that other tools generate.

    An `srun` whose last option is LAST starts the agents. For that call, the function also runs the controller and
    exits with the job's exit code, using code taken from the example script. Other `srun` calls are passed through.
    """
    _, begin, body = EXAMPLE.read_text().partition("export SLURM_OOM_KILL_STEP")
    body = _replace(r"^\[ \$# -gt 0 \] .*\n\n", "", begin + body)
    body = _replace(r"^if \[ (?:.*\n)+?srun .* &$", '"$srun" "$@" &', body)
    body = _replace(r"perdure controller &$", '"$srun" "${same[@]}" perdure controller &', body)
    # Slurm signals the controller's step directly; forwarding SIGTERM to its srun would only kill it.
    body = _replace(r"; pass_on TERM' TERM$", "' TERM", body)
    return f"{AROUND_SRUN}{body}}}\n"
