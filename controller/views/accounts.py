"""The account of a training, as `perdure jobs` prints it. The report uses the same words."""

from rich.console import Group, RenderableType

from ...protocol.host.text import plural
from ..model.account import Account
from ..model.training import Training
from ..model.types import PART_LABELS, Part
from .terminal import labelled, literal


def hours(value: float) -> str:
    """Format GPU-hours with at least two significant digits, such as `12,400`, `8.5` or `0.0021`."""
    if value >= 100:
        return f"{value:,.0f}"
    if value >= 1:
        return f"{value:.1f}"
    return f"{value:.2g}" if value >= 0.0001 else "0"


def percent(share: float | None) -> str:
    return "unknown" if share is None else f"{share * 100:.1f} %"


def title(training: Training) -> str:
    """Return a line such as `training of pretrain.py in /data/llama`."""
    script = f" of {training.script}" if training.script else ""
    place = f"in {training.save}" if training.save else "without a known checkpoint directory"
    return f"training{script} {place}"


def summary(subject: str, account: Account) -> RenderableType:
    """Return the account in one line, followed by its losses, the largest first."""
    gained = f"{subject}: {account.steps_gained:,} {plural(account.steps_gained, 'step')} gained"
    if account.goodput is None:
        why = " (no step times were reported)" if account.gpu_hours is None else ""
        return literal(f"{gained}, goodput unknown{why}")
    lost = f"{hours(account.lost_hours)} of {hours(account.all_hours)} GPU-hours lost"
    losses = sorted(account.losses.items(), key=lambda loss: -loss[1])
    cells = {part: hours(value) for part, value in losses if hours(value) != "0"}
    width = max(map(len, cells.values()), default=0)
    rows = (
        (PART_LABELS[part], f"{cell:>{width}}  {percent(account.losses[part] / account.all_hours):>7}")
        for part, cell in cells.items()
    )
    return Group(literal(f"{gained}, goodput {percent(account.goodput)}, {lost}"), labelled(rows))


def facts(account: Account) -> dict[str, object]:
    """Return the public JSON keys of an account."""
    known = account.gpu_hours
    return {
        "steps_gained": account.steps_gained,
        "goodput": account.goodput,
        "productive_gpu_hours": None if known is None else known[Part.PRODUCTIVE],
        "lost_gpu_hours": None if known is None else {part.value: value for part, value in account.losses.items()},
    }


def training_facts(training: Training, since: float | None) -> dict[str, object]:
    """Return the public JSON keys of a training."""
    return {
        "script": training.script or None,
        "save": training.save or None,
        "run_dirs": list(dict.fromkeys(str(job.run_dir) for job in training.jobs)),
        "began": training.began,
        "until": training.until,
        "step": training.step,
        **facts(training.account(since)),
    }
