"""`perdure slurm [options] -- COMMAND`: prints a batch script and warns about harmful cluster settings.

Only the script goes to stdout, so that `perdure slurm ... | sbatch` submits it.

The command validates the settings before the job has an ID. It reads them with a placeholder as the value of each
variable that only the job knows, and then puts the variables back.
"""

import argparse
import math
import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath

from ...checkpoint_io.storage.location import location_of, storage
from ...launchers.batch_script import EXAMPLE, JobRequest, batch_script
from ...launchers.slurm_site import JobRefused, NoSlurm, read_site, site_warnings
from ...protocol.config.knobs import KnobKind
from ...protocol.config.rules import ConfigurationError, Violation, size_violations
from ...protocol.exit_codes import ExitCode
from ...protocol.frameworks import LOOP
from ...protocol.settings import KNOBS, LOCAL, SAVE, Settings
from ...protocol.training import IN_TURN
from .. import configuration
from ..options import positive_integer
from ..printing import UsageError, print_note
from . import framework_option, front_ends, nested_launchers
from .container_prefix import prefix_warnings
from .peer_options import refusal

DERIVED_OPTIONS = {"--nodes": "--nodes N", "--signal": "--preempt-time TIME"}
"""sbatch options that must be set through a perdure option, because other parts of the script depend on them."""
TASKS = "--ntasks-per-node"
"""Each task is an agent with --nproc ranks."""
LAYOUT_OPTIONS = ("--nodes", "--ntasks", TASKS)
"""srun options that must agree with the allocation."""
FIXED_OPTIONS = {"--kill-on-bad-exit": "0", "--wait": "0", "--no-kill": ""}
"""srun options without which one failure would end all tasks."""
PATTERNS = {"%a": "SLURM_ARRAY_TASK_ID", "%A": "SLURM_ARRAY_JOB_ID", "%j": "SLURM_JOB_ID", "%x": "SLURM_JOB_NAME"}
"""sbatch's file name patterns. They apply only to a job array, so that other jobs keep a path with a percent sign."""
PLACEHOLDERS = {name: f"<{name}>" for name in PATTERNS.values()}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    nodes = "Train on N nodes; see --min-world-size for fewer. (default: 1)"
    parser.add_argument("--nodes", type=positive_integer, default=1, metavar="N", help=nodes)
    parser.add_argument(
        "--nproc", type=positive_integer, default=1, metavar="K", help="Start K ranks per node. (default: 1)"
    )
    reserves = "Allocate R extra nodes as hot spares. (default: none)"
    parser.add_argument("--reserves", type=positive_integer, default=0, metavar="R", help=reserves)
    further = "Add an sbatch option, such as time=8:00:00. May be repeated."
    parser.add_argument("--sbatch", type=sbatch_option, action="append", default=[], metavar="NAME=VALUE", help=further)
    further = "Add an srun option, such as container-image=IMAGE. perdure then runs only in the step. May be repeated."
    parser.add_argument("--srun", type=sbatch_option, action="append", default=[], metavar="NAME=VALUE", help=further)
    prefix = "Put COMMAND before `perdure run`, such as 'apptainer exec --nv IMAGE'. The host then needs no perdure."
    parser.add_argument("--prefix", type=command_words, default=[], metavar="COMMAND", help=prefix)
    name = "Name the job. The elements of a named array continue one training. (default: Slurm's job ID)"
    parser.add_argument("--job", metavar="NAME", help=name)
    framework_option.add_argument(parser)
    configuration.add_arguments(parser)
    parser.add_argument(
        "program", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="The command that each rank runs."
    )


def sbatch_option(text: str) -> tuple[str, str]:
    """Parse `NAME=VALUE` or `--NAME=VALUE` into a long option of sbatch or srun and its value."""
    found = re.fullmatch(r"(?:--)?([a-z][a-z-]+)(?:=(.+))?", text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a long option of Slurm; write for example partition=gpu")
    if not text.isprintable():
        raise argparse.ArgumentTypeError(f"{text!r} must be one line of printable characters")
    return f"--{found[1]}", found[2] or ""


def command_words(text: str) -> list[str]:
    """Split a command into words by the shell's rules for quotes. Nothing is expanded."""
    try:
        words = shlex.split(text.replace("\\\n", ""))  # a line may be continued
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"cannot split {text!r} ({error}); quote its words as in a shell") from None
    if words and re.match(r"-|\w+=", words[0]):
        fix = "write `env NAME=VALUE` for a variable, and pass srun's options with --srun"
        raise argparse.ArgumentTypeError(f"{text!r} must start with a program; {fix}")
    return words


def main(args: argparse.Namespace) -> int:
    """Print a Slurm batch script for the job. Returns 0, or 78 if Slurm refuses it. Raises ConfigurationError."""
    try:
        request = request_of(args)
        script = batch_script(request, EXAMPLE.read_text())
        print_script(script)
        for line in site_warnings(read_site(script), script, request.notice_s):
            print_note("slurm", line)
    except NoSlurm as error:
        print_note("slurm", f"the cluster's configuration was not checked: {error}")
    except JobRefused as error:
        raise UsageError(error) from None
    return ExitCode.COMPLETED


def print_script(script: str) -> None:
    """Print the script with the bytes that its paths were given in: the locale's, or else the UTF-8 of perdure.toml."""
    try:
        content = os.fsencode(script)
    except UnicodeEncodeError:
        content = script.encode("utf-8", "surrogateescape")
    sys.stdout.buffer.write(content)
    sys.stdout.flush()


def request_of(args: argparse.Namespace) -> JobRequest:
    """Build the description of the Slurm job from the command line. Raises ConfigurationError."""
    program: list[str] = args.program[1:] if args.program[:1] == ["--"] else args.program
    wrong = list(wrong_options(args, program))
    if wrong:
        raise ConfigurationError(wrong)
    check_program(args, program)
    options = dict(args.sbatch)
    if "--container-image" in options:
        moved = {name: options.pop(name) for name in list(options) if re.match("--(no-)?container-", name)}
        args.srun = [*moved.items(), *args.srun]
        print_note(
            "slurm", f"passing {', '.join(moved)} to srun, because the batch script needs the host's Slurm commands"
        )
    ranks_per_node = args.nproc * int(options.get(TASKS, "1"))
    if args.reserves:
        args.active_world_size = str(args.nodes * ranks_per_node)
    chosen = configuration.load(args, {**os.environ, **PLACEHOLDERS}, Path.cwd())
    settings = chosen.settings
    nodes = args.nodes + args.reserves
    knobs = with_job_variables(chosen.variables(), is_array="--array" in options)
    job = args.job or os.environ.get("PERDURE_JOB", "")
    run_dir = os.environ.get("PERDURE_RUN_DIR", "")
    if job:
        knobs["PERDURE_JOB"] = job
    wrong += array_violations(options.get("--array", ""), knobs, job, run_dir)
    wrong += size_violations(settings, nodes * ranks_per_node)
    if wrong:
        raise ConfigurationError(wrong)
    if "min_world_size" not in chosen.sources:
        check_all_train(settings, args.nodes * ranks_per_node)
    for line in (*chosen.warnings, *segment_warnings(options.get("--segment", ""), nodes, args.reserves)):
        print_note("slurm", line)
    for line in prefix_warnings(args.prefix, os.environ, has_srun_options=bool(args.srun)):
        print_note("slurm", line)
    if settings.save is None and settings.non_persistent_local_ckpt_dir is None and not _may_name_save(args, program):
        needed = "--save DIR --save-interval N --most-recent-k 3"
        print_note("slurm", f"perdure saves no checkpoints in this job; to save them, add {needed}")
    srun = [f"{name}={value}" if value else name for name, value in args.srun]
    step = srun, host_directories(dict(args.srun), settings, os.path.abspath(run_dir or "perdure-runs"))
    notice_s = math.ceil(settings.preempt_time)
    return JobRequest(
        nodes, args.nproc, notice_s, program, knobs, options, dict(os.environ), *step, args.framework, args.prefix
    )


def _may_name_save(args: argparse.Namespace, program: list[str]) -> bool:
    """Return whether the script may belong to a framework, and so name its directory itself."""
    if args.framework is not None:
        return args.framework != LOOP
    if program[0].endswith(".py"):
        program = ["python", *program]
    is_unseen = any(word.endswith(".py") and not os.path.exists(word) for word in program)  # it is in the image
    return is_unseen or framework_option.trains_with_megatron(program, os.environ)


def segment_warnings(segment: str, nodes: int, reserves: int) -> Iterator[str]:
    """Warn if `--sbatch segment` does not divide the job's `nodes`. Slurm would not name that as its reason."""
    size = int(segment) if re.fullmatch(r"[0-9]{1,9}", segment) else 0
    if size and nodes % size:
        text = f"--sbatch segment={size} does not divide the job's {nodes} nodes, of which --reserves adds {reserves}"
        fix = "count the spares in the segments; for example, two racks of 16 nodes and a spare each need segment=17"
        yield f"{text}, so Slurm may refuse the job: {fix}"


def check_program(args: argparse.Namespace, program: list[str]) -> None:
    """Refuse now what `perdure run` would refuse after the wait in the queue, and suggest `--framework`."""
    launch = nested_launchers.Launch(args.own_words, args.nproc, args.nodes, 0, args.framework)
    nested_launchers.check(program, launch, os.environ)
    for line in front_ends.check_batch_job(args, program, os.environ):
        print_note("slurm", line)
    if args.framework and front_ends.find(program):
        return
    for line in framework_option.check_batch_job(args.framework, program, os.environ):
        print_note("slurm", line)


def host_directories(srun: dict[str, str], settings: Settings, run_dir: str) -> list[str]:
    """Return `JobRequest.directories`, and warn of directories that a container may lack. Sites mount some in all."""
    if not any(name.startswith("--container") for name in srun):
        return []
    saves: list[str] = []
    if settings.save and storage(location_of(settings.save)).mounted_path() is not None:
        saves.append(fixed_part(settings.save))
    missing = [each for each in (run_dir, *saves) if not is_mounted(each, srun.get("--container-mounts", ""))]
    for path in missing:
        print_note(
            "slurm", f"the job will not start unless the container has {path}: add it to --srun container-mounts"
        )
    return [each for each in saves if each in missing]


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


def check_all_train(settings: Settings, ranks: int) -> None:
    """Raise ConfigurationError if a job that has `ranks` to train on would leave some of them idle."""
    size = settings.active_world_size or ranks
    step = settings.world_size_multiple_of
    if size % step:
        rule = "all ranks of --nodes must train, so their number must be a multiple of world_size_multiple_of"
        fix = f"change --nodes or --nproc, or write --active-world-size={size // step * step}"
        raise refusal(f"{size} ranks, world_size_multiple_of = {step}", rule, fix)


def wrong_options(args: argparse.Namespace, program: list[str]) -> Iterator[Violation]:
    if not program:
        yield Violation((), "a command is required", "end the line with `-- python train.py ...`", "nothing after --")
    if args.reserves and args.active_world_size is not None:
        rule = "--reserves already sets active_world_size, to --nodes times --nproc"
        given = f"--reserves {args.reserves}, --active-world-size {args.active_world_size}"
        yield Violation((), rule, "leave out one of the two", given)
    for name, value in args.srun:
        given = f"--srun {name[2:]}={value}"
        if name in LAYOUT_OPTIONS:
            yield Violation((), "the step uses the whole allocation", "set its size with --nodes and --nproc", given)
        elif FIXED_OPTIONS.get(name, value) != value:
            yield Violation((), "srun must not end the other tasks when one fails", "leave the option out", given)
    for name, value in args.sbatch:
        if name in DERIVED_OPTIONS:
            rule = "perdure derives this sbatch option from one of its own options"
            yield Violation((), rule, f"write {DERIVED_OPTIONS[name]} instead", f"--sbatch {name[2:]}={value}")
        elif name == TASKS and not re.fullmatch(r"[1-9][0-9]{,5}", value):
            rule = "the number of tasks must be a positive integer"
            yield Violation((), rule, "leave it out, and set the ranks with --nproc", f"--sbatch {name[2:]}={value}")
