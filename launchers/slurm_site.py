"""What Slurm says of a batch script and of itself, and what of that would hurt a job.

Users cannot change how a site has configured Slurm, but they can override many defaults. Those that the batch script
overrides are not mentioned.
"""

import re
import subprocess
from collections.abc import Iterator, Mapping

import msgspec

from ..protocol.exit_codes import ExitCode

ANSWER_S = 20.0
"""How long Slurm may take for an answer. Its commands try for a minute and more to reach a controller that is down."""


class NoSlurm(Exception):
    """There is no Slurm to ask. The text says why."""


class JobRefused(Exception):
    """Slurm would not take the job. The text has its reason."""


class Site(msgspec.Struct, frozen=True):
    """What `scontrol show` prints of a site, by name."""

    config: Mapping[str, str]
    partition: Mapping[str, str]
    """Of the partition in which the job would run."""


def read_site(script: str) -> Site:
    """Ask Slurm about itself and a batch script. Raises NoSlurm, JobRefused."""
    config = _fields(_ask("scontrol", "show", "config").splitlines())
    found = re.search(r"in partition (\S+)", _ask("sbatch", "--test-only", script=script))
    record = _ask("scontrol", "show", "--oneliner", "partition", found[1]) if found else ""
    return Site(config, _fields(record.split()))


def _fields(parts: list[str]) -> dict[str, str]:
    """`NAME = VALUE` in each part."""
    pairs = [part.partition("=") for part in parts]
    return {name.strip(): value.strip() for name, _, value in pairs}


def _ask(*command: str, script: str | None = None) -> str:
    """What a command of Slurm prints. script: its standard input"""
    try:
        done = subprocess.run(
            command,
            input=script or "",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=ANSWER_S,
        )
    except OSError as error:
        raise NoSlurm(f"cannot run {command[0]} ({error.strerror}); call this where jobs are submitted") from None
    except subprocess.TimeoutExpired:
        raise NoSlurm(f"{command[0]} has not answered for {ANSWER_S:g} s; see with `scontrol ping`") from None
    if done.returncode:
        lines = [line.removeprefix(f"{command[0]}: error: ") for line in done.stdout.splitlines() if line]
        raise (NoSlurm if script is None else JobRefused)(f"{command[0]} says: {'; '.join(lines)}")
    return done.stdout


def judge(site: Site, script: str, notice_s: float) -> Iterator[str]:
    """What will hurt the job of this batch script, each with what to do.

    notice_s: the time that the job needs to save and leave
    """
    yield from _judge_exit_codes(site.config)
    yield from _judge_preemption(site, notice_s)
    if "gpu" in site.config.get("GresTypes", "").split(",") and not re.search(
        r"^#SBATCH --(gpu|gres)", script, re.MULTILINE
    ):
        yield "this site has GPUs, and the script asks for none: add --sbatch gpus-per-node=N"
    yield from _judge_memory(site, script)
    if (ports := site.config.get("SrunPortRange", "0-0")) not in ("0-0", ""):
        text = f"SrunPortRange={ports}: perhaps no other ports are open between nodes, and perdure uses any free ones"
        yield f"{text}; `srun perdure doctor` in an allocation tells"


def _judge_memory(site: Site, script: str) -> Iterator[str]:
    if re.search(r"^#SBATCH --mem(=| |-per-)", script, re.MULTILINE):
        return
    names = ("DefMemPerGPU", "DefMemPerCPU", "DefMemPerNode")
    values = ((name, source.get(name, "")) for source in (site.partition, site.config) for name in names)
    if default := next((f"{name}={value}" for name, value in values if value.isdigit() and int(value)), ""):
        text = f"the script asks for no memory, so {default} (MB) limits the ranks and their staged checkpoints"
        yield f"{text}: add --sbatch mem=0 for all memory of each node"


def _judge_exit_codes(config: Mapping[str, str]) -> Iterator[str]:
    again = [code for code in ExitCode if code != ExitCode.REQUEUE and _has(config.get("RequeueExit", ""), code)]
    if again:
        codes = ", ".join(f"{code.value} ({code.name})" for code in again)
        fix = "have the administrators take all codes but 75 out of it"
        yield f"RequeueExit: Slurm queues a job again that has ended for good, with code {codes}; {fix}"
    if _has(config.get("RequeueExitHold", ""), ExitCode.REQUEUE):
        yield "RequeueExitHold has 75: a job that is to be queued again is held; `scontrol release JOBID` lets it run"


def _has(codes: str, code: int) -> bool:
    """Whether `code` is among `16,90-95`."""
    found = re.findall(r"(\d+)(?:-(\d+))?", codes)
    return any(int(first) <= code <= int(last or first) for first, last in found)


def _judge_preemption(site: Site, notice_s: float) -> Iterator[str]:
    config, partition = site.config, site.partition
    mode = partition.get("PreemptMode", config.get("PreemptMode", "OFF"))
    if config.get("PreemptType", "preempt/none") == "preempt/none" or mode == "OFF":
        return
    name = partition.get("PartitionName", "")
    if mode == "CANCEL":
        yield f"a job that is preempted in partition {name} is cancelled, not queued again; choose another partition"
    seconds = sum(_seconds(text) for text in (partition.get("GraceTime", ""), config.get("KillWait", "")))
    if mode in ("CANCEL", "REQUEUE") and seconds < notice_s:
        text = f"a job that is preempted in partition {name} is killed after {seconds} s (GraceTime and KillWait)"
        yield f"{text}, not {notice_s:g} s; let it save often"


def _seconds(text: str) -> int:
    """`30`, or `30 sec`."""
    found = re.match(r"\d+", text)
    return int(found[0]) if found else 0
