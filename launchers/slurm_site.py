"""Queries Slurm's configuration and warns about settings that would harm a job.

Users cannot reconfigure the cluster, but they can override many defaults. Defaults that the batch script already
overrides are not reported.
"""

import re
import subprocess
from collections.abc import Iterator, Mapping
from itertools import takewhile

import msgspec

from ..protocol.config.values import seconds_of
from ..protocol.exit_codes import ExitCode
from ..protocol.host.slurm import is_batch_job, slurm_job
from .batch_script import DIVIDES_CPUS, NO_REQUEUE

ANSWER_S = 20.0
"""Timeout of a Slurm command in seconds. The commands retry for over a minute if slurmctld is down."""
BY_QOS = "preempt/qos"
_NO_KILL = re.compile(r"\s(-k|--no-k(ill?|i)?)(?!\S)")


class NoSlurm(Exception):
    """Slurm is not installed or does not respond. The message gives the reason."""


class JobRefused(Exception):
    """Slurm would reject the job. The message contains Slurm's reason."""


class Site(msgspec.Struct, frozen=True):
    """The fields that `scontrol show` prints for a cluster."""

    config: Mapping[str, str]
    partition: Mapping[str, str]
    """The fields of the partition in which the job would run."""
    qos: Mapping[str, str] = {}
    """With `PreemptType=preempt/qos`, the Name, GraceTime in seconds and PreemptMode of the job's QOS, if known."""


def read_site(script: str) -> Site:
    """Read the Slurm configuration of the cluster and of the batch script's partition. Raises NoSlurm, JobRefused."""
    config = _fields(_run("scontrol", "show", "config").splitlines())
    found = re.search(r"in partition (\S+)", _run("sbatch", "--test-only", script=script))
    record = _run("scontrol", "show", "--oneliner", "partition", found[1]) if found else ""
    return Site(config, _fields(record.split()), _read_qos(script) if config.get("PreemptType") == BY_QOS else {})


def _read_qos(script: str) -> dict[str, str]:
    """Return `Site.qos` for the QOS that the script names."""
    named = re.search(r"^#SBATCH --qos=(\S+)", script, re.MULTILINE)
    try:
        output = _run("sacctmgr", "-nP", "show", "qos", named[1], "format=GraceTime,PreemptMode") if named else ""
    except NoSlurm:
        return {}
    grace, _, mode = output.strip().partition("|")
    grace_s = seconds_of(grace)
    if named is None or grace_s is None:
        return {}
    return {"Name": named[1], "GraceTime": f"{grace_s:.0f}", "PreemptMode": mode.upper()}


def read_batch_script(job: str) -> str:
    """Return the batch script of a Slurm job; empty if it has none or Slurm cannot be asked."""
    return _ask("scontrol", "write", "batch_script", job, "-")


def check_no_kill(environ: Mapping[str, str]) -> str | None:
    """Return a warning if the calling job was not submitted with --no-kill, as far as Slurm shows that. Blocks.

    Slurm does not report the option itself. It has the batch script, and sbatch's command line since version 25.11 or
    in its accounting.
    """
    if not {"SBATCH_NO_KILL", "SALLOC_NO_KILL", "SLURM_NO_KILL"}.isdisjoint(environ):
        return None
    script = read_batch_script(environ["SLURM_JOB_ID"])
    header = takewhile(lambda line: line.lstrip()[:1] in ("", "#"), script.splitlines())  # sbatch reads no further
    if any(_NO_KILL.search(line[1:].partition("#")[0]) for line in header if line.startswith("#SBATCH")):
        return None
    job = slurm_job(environ)
    record = _ask("scontrol", "show", "job", job)
    if not (script or record):
        return None
    shown = re.search(r"^ *SubmitLine=(.*)", record, re.MULTILINE)
    command = shown[1] if shown else _ask("sacct", "-nPX", f"--jobs={job}", "--format=SubmitLine").strip()
    if _NO_KILL.search(command) or not (script or command):
        return None
    text = "the allocation lacks --no-kill"
    if not command:
        text = "the batch script lacks `#SBATCH --no-kill`; unless sbatch got that option on its command line"
    harm = "Slurm ends the job when it marks a node DOWN, even if a spare has taken over"
    return f"{text}, {'so ' if command else ''}{harm}: pass --no-kill to sbatch or salloc, and not only to srun"


def check_requeue(environ: Mapping[str, str]) -> str | None:
    """Return a warning if the calling job's batch script has `perdure requeue`, and Slurm would refuse that. Blocks."""
    if not is_batch_job(environ):
        return None
    job = slurm_job(environ)
    if "Requeue=0" not in _ask("scontrol", "show", "job", job).split():
        return None
    if not re.search(r"^[^#\n]*perdure requeue", read_batch_script(environ["SLURM_JOB_ID"]), re.MULTILINE):
        return None
    return NO_REQUEUE.format(job=job)


def _ask(*command: str) -> str:
    """Return the output of a Slurm command inside a job; empty if it fails."""
    try:
        return _run(*command, timeout_s=5.0)
    except NoSlurm:
        return ""


def _fields(parts: list[str]) -> dict[str, str]:
    """Parse parts of the form `NAME = VALUE`."""
    pairs = [part.partition("=") for part in parts]
    return {name.strip(): value.strip() for name, _, value in pairs}


def _run(*command: str, script: str | None = None, timeout_s: float = ANSWER_S) -> str:
    """Run a Slurm command with `script` as its standard input, and return its output."""
    try:
        done = subprocess.run(
            command,
            input=script or "",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=timeout_s,
        )
    except OSError as error:
        harmless = "that is usual in a container, and does not affect the script"
        raise NoSlurm(f"cannot run {command[0]} ({error.strerror}); {harmless}") from None
    except subprocess.TimeoutExpired:
        raise NoSlurm(f"{command[0]} has not answered for {timeout_s:g} s; check with `scontrol ping`") from None
    if done.returncode:
        lines = [line.removeprefix(f"{command[0]}: error: ") for line in done.stdout.splitlines() if line]
        raise (NoSlurm if script is None else JobRefused)(f"{command[0]} failed: {'; '.join(lines)}")
    return done.stdout


def site_warnings(site: Site, script: str, notice_s: float) -> Iterator[str]:
    """Yield a warning, with its fix, for each cluster setting that would harm the job.

    `notice_s` is the time in seconds that the job needs to save a checkpoint and exit.
    """
    yield from _check_exit_codes(site.config)
    yield from _check_preemption(site, notice_s)
    if "gpu" in site.config.get("GresTypes", "").split(",") and not re.search(
        r"^#SBATCH --(gpu|gres)", script, re.MULTILINE
    ):
        yield "this cluster has GPUs, but the script requests none: add --sbatch gpus-per-node=N"
    yield from _check_memory(site, script)
    yield from _check_cpus(site, script)
    if (ports := site.config.get("SrunPortRange", "0-0")) not in ("0-0", ""):
        text = f"SrunPortRange={ports}: other ports may be blocked between nodes, but perdure uses arbitrary free ports"
        yield f"{text}; check with `srun perdure doctor` in an allocation"


def _check_memory(site: Site, script: str) -> Iterator[str]:
    if re.search(r"^#SBATCH --mem(=| |-per-)", script, re.MULTILINE):
        return
    names = ("DefMemPerGPU", "DefMemPerCPU", "DefMemPerNode")
    values = ((name, source.get(name, "")) for source in (site.partition, site.config) for name in names)
    if default := next((f"{name}={value}" for name, value in values if value.isdigit() and int(value)), ""):
        text = f"the script asks for no memory, so {default} (MB) limits the ranks and their staged checkpoints"
        yield f"{text}: add --sbatch mem=0 for all memory of each node"


def _check_cpus(site: Site, script: str) -> Iterator[str]:
    """Warn if a node's tasks get less than half of the CPUs that the partition has for as many GPUs."""

    if re.search(r"^#SBATCH --exclusive$", script, re.MULTILINE) and DIVIDES_CPUS in script:
        return

    def requested(option: str) -> int:
        found = re.search(rf"^#SBATCH --(?:{option})(?:[\w.-]+:)?(\d+)(?!\S)", script, re.MULTILINE)
        return int(found[1]) if found else 0

    total = {name: int(count) for name, count in re.findall(r"([^,=]+)=(\d+)", site.partition.get("TRES", ""))}
    tasks = requested("ntasks-per-node=") or 1
    cpus = requested("cpus-per-task=")
    gpus = requested("gpus-per-node=|gres=gpu:") or tasks * requested("gpus-per-task=")
    share = total.get("cpu", 0) * gpus // (total["gres/gpu"] * tasks) if total.get("gres/gpu") else 0
    if 0 < 2 * cpus < share:
        text = f"each task gets {cpus} CPUs for its ranks, data loaders and checkpoint writers"
        yield f"{text}, but the partition has {share} for its GPUs: add --sbatch cpus-per-task={share}"


def _check_exit_codes(config: Mapping[str, str]) -> Iterator[str]:
    again = [code for code in ExitCode if code != ExitCode.REQUEUE and _has(config.get("RequeueExit", ""), code)]
    if again:
        codes = ", ".join(f"{code.value} ({code.name})" for code in again)
        fix = "ask the administrators to remove all codes except 75"
        yield f"RequeueExit: Slurm would requeue a job that ended permanently with code {codes}; {fix}"
    if _has(config.get("RequeueExitHold", ""), ExitCode.REQUEUE):
        yield "RequeueExitHold has 75: a job that asks to be requeued is held; `scontrol release JOBID` lets it run"


def _has(codes: str, code: int) -> bool:
    """Whether `code` is in a list of codes and ranges, such as `16,90-95`."""
    found = re.findall(r"(\d+)(?:-(\d+))?", codes)
    return any(int(first) <= code <= int(last or first) for first, last in found)


def _check_preemption(site: Site, notice_s: float) -> Iterator[str]:
    config = site.config
    by_qos = site.config.get("PreemptType") == BY_QOS
    kind, source = ("QOS", site.qos) if by_qos else ("partition", site.partition)
    mode = source.get("PreemptMode", "CLUSTER").replace("CLUSTER", config.get("PreemptMode", "OFF"))
    if config.get("PreemptType", "preempt/none") == "preempt/none" or mode == "OFF":
        return
    if by_qos and not source:
        text = f"the job's QOS decides whether a preempted job gets {notice_s:g} s (preempt_time) to save"
        yield f"{text}; name it with --sbatch qos=NAME, or see GraceTime in `sacctmgr show qos`"
        return
    name = source.get("Name" if by_qos else "PartitionName", "")
    if mode == "CANCEL":
        yield f"a job that is preempted in {kind} {name} is cancelled, not requeued; choose another {kind}"
    seconds = sum(_seconds(text) for text in (source.get("GraceTime", ""), config.get("KillWait", "")))
    if mode in ("CANCEL", "REQUEUE") and seconds < notice_s:
        text = f"a job that is preempted in {kind} {name} is killed after {seconds} s (GraceTime and KillWait)"
        yield f"{text}, but needs {notice_s:g} s (preempt_time); save checkpoints often"


def _seconds(text: str) -> int:
    """Parse `30` or `30 sec`; return 0 for anything else."""
    found = re.match(r"\d+", text)
    return int(found[0]) if found else 0
