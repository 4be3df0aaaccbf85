"""Handles the directories of a generated batch script: those that depend on the Slurm job, and a container's mounts.

`perdure slurm` validates the settings before the job has an ID. It reads them with a placeholder as the value of each
variable that only the job knows, and then puts the variables back.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath

from ...protocol.config.knobs import KnobKind
from ...protocol.config.rules import Violation
from ...protocol.settings import KNOBS, LOCAL, SAVE
from ...protocol.training import IN_TURN

PATTERNS = {"%a": "SLURM_ARRAY_TASK_ID", "%A": "SLURM_ARRAY_JOB_ID", "%j": "SLURM_JOB_ID", "%x": "SLURM_JOB_NAME"}
"""sbatch's file name patterns. They apply only to a job array, so that other jobs keep a path with a percent sign."""
PLACEHOLDERS = {name: f"<{name}>" for name in PATTERNS.values()}


def with_job_variables(variables: Mapping[str, str], *, is_array: bool) -> dict[str, str]:
    """Return the settings' environment variables, with `${NAME}` for each placeholder and pattern in a path."""
    names = {text: name for name, text in PLACEHOLDERS.items()} | (PATTERNS if is_array else {})
    paths = {knob.variable for knob in KNOBS.values() if knob.kind in (KnobKind.DIRECTORY, KnobKind.WEBHOOK)}
    return {
        variable: re.sub("|".join(names), lambda found: f"${{{names[found[0]]}}}", text) if variable in paths else text
        for variable, text in variables.items()
    }


def array_violations(array: str, variables: Mapping[str, str], job: str, run_dir: str) -> Iterator[Violation]:
    """Yield a violation for each directory that the elements of `--array=ARRAY` would share by mistake."""
    is_chain = array.endswith(IN_TURN)
    if re.fullmatch(r"\d*(%\d+)?", array) or (job and is_chain):
        return
    chain = f"if the elements continue one training in turn, end the array with {IN_TURN}"
    if job or run_dir:
        given, fix = (f"--job {job}", "leave it out") if job else (f"PERDURE_RUN_DIR={run_dir}", "unset it")
        named = f"{chain} and pass --job NAME"
        yield Violation((), "each element of an array needs its own run directory", f"{fix}; {named}", given)
    name = SAVE if KNOBS[SAVE].variable in variables else LOCAL  # `save` also keeps local checkpoints apart
    path = variables.get(KNOBS[name].variable, "")
    if path and not is_chain and not re.search(r"\$\{SLURM_(ARRAY_TASK|JOB)_ID\}", path.replace("$$", "")):
        rule = "the elements of an array would resume each other's checkpoints"
        yield Violation((name,), rule, f"write {KNOBS[name].flag} {path}/%a; {chain}", f"{name} = {path}")


def fixed_part(path: str) -> str:
    """Return the directory above the first part of `path` that may depend on the job, or else `path`."""
    head, *rest = re.split("|".join((*PATTERNS, *PLACEHOLDERS.values())), path)
    return head.rpartition("/")[0] or "/" if rest else path


def is_mounted(path: str, mounts: str) -> bool:
    """Whether `path` is in a destination of pyxis's `--container-mounts=SRC[:DST[:FLAGS]],...`."""
    destinations = (mount.split(":")[:2][-1] for mount in mounts.split(",") if mount)
    return any(PurePosixPath(path).is_relative_to(each) for each in destinations)
