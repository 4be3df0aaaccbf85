"""Generates a Slurm batch script from the example that the manual shows and the tests run.

Only the job-specific lines are replaced, so the rest stays exactly as tested.
"""

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "slurm" / "job.sbatch"

CPUS_OF_A_RANK = 4
"""CPUs per rank, for the trainer and its data loader, as in the example."""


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
    """Values of settings, keyed by environment variable."""
    options: Mapping[str, str] = {}
    """Additional sbatch options, such as `--partition`, with their values. They override those in the example."""


def batch_script(request: JobRequest, example: str) -> str:
    """Return the Slurm batch script for `request`. `example` is the text of `examples/slurm/job.sbatch`."""
    options = {
        "--nodes": f"{request.nodes}",
        "--cpus-per-task": f"{request.nproc * CPUS_OF_A_RANK}",
        "--signal": f"B:USR1@{request.notice_s}",
    }
    script = _replace(r"(?:^#     .*\n)+#\n", "", example)
    for name, value in (options | dict(request.options)).items():
        line = f"#SBATCH {name}={value}\n" if value else f"#SBATCH {name}\n"
        own = rf"^#SBATCH {re.escape(name)}(?:=.*)?\n"
        place = own if re.search(own, script, re.MULTILINE) else r"(?<=\n)(?=\nset -u)"
        script = _replace(place, line, script)
    script = _replace(r"(?<=RANKS_PER_TASK:-)\d+", f"{request.nproc}", script)
    script = _replace(r"(?<= \|\| set -- )python .*", shlex.join(request.program), script)
    exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in request.knobs.items())
    return _replace(r"^(?=export PERDURE_RUN_DIR=)", exports, script)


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
    body = _replace(r"^grep (?:.*\n)+?\n", "", begin + body)
    body = _replace(r"^if \[ (?:.*\n)+?srun .* &$", '"$srun" "$@" &', body)
    body = _replace(r"perdure controller &$", '"$srun" "${same[@]}" perdure controller &', body)
    # Slurm signals the controller's step directly; forwarding SIGTERM to its srun would only kill it.
    body = _replace(r"; pass_on TERM' TERM$", "' TERM", body)
    return f"{AROUND_SRUN}{body}}}\n"
