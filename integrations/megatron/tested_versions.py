"""The versions of Megatron Bridge and Megatron-LM that perdure is tested with, and the oldest that it supports.

The messages, the table in docs/support.md and the jobs of `test_tested_versions_jobs.py` follow from `RELEASES`. Only a
series before the first one is refused, and only at its `pretrain()`, because a conversion may import any version.
CONTRIBUTING.md describes how to add a release.
"""

from collections.abc import Iterable
from importlib import import_module
from typing import NamedTuple, NoReturn

from ...protocol.host.versions import numbers
from ...protocol.patching.internals import Internals, UnsupportedVersion
from ...worker_runtime.training.job_requests import refuse_command


class Release(NamedTuple):
    """A version of Bridge, and that of the megatron-core that it runs with. Megatron-LM is a part of the latter."""

    bridge: str
    core: str


RELEASES = (
    Release("0.6.0", "0.19.0"),
    Release("0.6.2", "0.19.2"),
    Release("0.7.1", "0.20.1"),
    Release("0.8.0", "0.21.0"),
)
OLDEST = RELEASES[0]
NEWEST = RELEASES[-1]
"""The release against which the lists in `checkpoints/perdure_writer/version_checks.py` were written."""


def _listed(versions: Iterable[str]) -> str:
    *others, last = versions
    return f"{', '.join(others)} or {last}"


BRIDGES = _listed(release.bridge for release in RELEASES)
CORES = _listed(release.core for release in RELEASES)
RUN_UNMODIFIED = "run the script unmodified with --plain, and without --framework and perdure.megatron"


def refuse_pretrain(why: str, /, *args: object, **kwargs: object) -> NoReturn:
    """End the job with code 78, in place of a `pretrain()` that the adapter cannot run. Its arguments are ignored."""
    refuse_command(why, if_printed="")  # whatever the rank has printed
    raise UnsupportedVersion(why)


def why_refused(internals: Internals, *, is_bridge: bool) -> str | None:
    """Return the message for a job whose Megatron is older than `OLDEST`, or lacks one of these hooks."""
    if why := why_too_old(is_bridge=is_bridge):
        return why
    if missing := internals.missing():
        return unconnected(f"lacks {missing[0]}", is_bridge=is_bridge)
    return None


def unconnected(what: str, *, is_bridge: bool) -> str:
    """Return the message for a version that the adapter cannot connect to. what: what that version lacks or does."""
    title, package = ("Megatron Bridge", "megatron.bridge") if is_bridge else ("Megatron-LM", "megatron.core")
    version = _version_of(package) or "without a version"
    fix = f"use a version that perdure is tested with ({BRIDGES if is_bridge else CORES}), or {RUN_UNMODIFIED}"
    return f"{title} {version} {what}, so the job would be unprotected: {fix}"


def why_too_old(*, is_bridge: bool) -> str | None:
    """Return the message for a job whose Bridge or Megatron-LM is older than `OLDEST`, or None."""
    found = _if_older("megatron-core", "megatron.core", OLDEST.core)
    if is_bridge:
        found = _if_older("Megatron Bridge", "megatron.bridge", OLDEST.bridge) or found
    if found is None:
        return None
    return (
        f"the script calls pretrain() with {found}, but perdure supports Bridge from {OLDEST.bridge}, and "
        f"megatron-core and Megatron-LM from {OLDEST.core}: upgrade Megatron, or {RUN_UNMODIFIED}"
    )


def _if_older(title: str, package: str, oldest: str) -> str | None:
    """Name the version of the package if its series is older. A fork without a version is judged by its names."""
    version = _version_of(package)
    series = numbers(version)[:2]
    if series and series < numbers(oldest)[:2]:
        return f"{title} {version}"
    return None


def _version_of(package: str) -> str:
    """Unlike a wheel's metadata, this covers a checkout. Empty if the package has no version."""
    try:
        return import_module(f"{package}.package_info").__version__
    except (ModuleNotFoundError, AttributeError):
        return ""
