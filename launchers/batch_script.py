"""Makes a job's batch script for Slurm out of the example, the one that the documentation shows and the tests run.

Only what a job may choose is replaced, line by line; the rest stays as it was tested.
"""

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "slurm" / "job.sbatch"

CPUS_OF_A_RANK = 4
"""As in the example: for the trainer and its data loader."""


class JobRequest(msgspec.Struct, frozen=True):
    """What a job asks of Slurm, and what it runs."""

    nodes: int
    """All of them, reserves included."""
    nproc: int
    """Ranks on each node."""
    notice_s: int
    """How long before its time limit the job is told."""
    program: Sequence[str]
    knobs: Mapping[str, str]
    """Values of knobs, by environment variable."""
    options: Mapping[str, str] = {}
    """Further options of sbatch with their values, such as `--partition`; they count in place of the script's own."""


def batch_script(request: JobRequest, example: str) -> str:
    """The whole script. example: the text of EXAMPLE"""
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
    """A shell function in the place of `srun`, for batch scripts that other tools write.

    An `srun` whose last option is LAST starts the agents. The function runs the controller beside them and ends the
    script with the job's exit code, as the example does, of which it is made. Any other `srun` is as ever.
    """
    _, begin, body = EXAMPLE.read_text().partition("export SLURM_OOM_KILL_STEP")
    body = _replace(r"^grep (?:.*\n)+?\n", "", begin + body)
    body = _replace(r"^if \[ (?:.*\n)+?srun .* &$", '"$srun" "$@" &', body)
    body = _replace(r"perdure controller &$", '"$srun" "${same[@]}" perdure controller &', body)
    # Slurm tells the controller's step by itself, and srun would only kill it.
    body = _replace(r"; pass_on TERM' TERM$", "' TERM", body)
    return f"{AROUND_SRUN}{body}}}\n"
