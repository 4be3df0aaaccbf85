"""The versions of Megatron Bridge and Megatron-LM that perdure is tested with.

The messages, the table in docs/support.md and the jobs of `test_tested_versions.py` follow from `RELEASES`. No version
is refused because it is missing here. CONTRIBUTING.md describes how to add one.
"""

from collections.abc import Iterable
from typing import NamedTuple


class Release(NamedTuple):
    """A version of Bridge, and the version of megatron-core that it runs with."""

    bridge: str
    core: str
    has_megatron_lm: bool = True
    """Whether this megatron-core contains Megatron-LM's `pretrain()`, which then has the same version."""
    has_writer: bool = False
    """Whether perdure's writer supports this Bridge."""


RELEASES = (
    Release("0.3.1", "0.16.1", has_megatron_lm=False),
    Release("0.4.2", "0.17.1"),
    Release("0.5.1", "0.18.2"),
    Release("0.6.0", "0.19.0", has_writer=True),
    Release("0.6.2", "0.19.2", has_writer=True),
    Release("0.7.1", "0.20.1", has_writer=True),
    Release("0.8.0", "0.21.0", has_writer=True),
)
NEWEST = RELEASES[-1]
"""The release against which the lists in `checkpoints/perdure_writer/version_checks.py` were written."""


def _listed(versions: Iterable[str]) -> str:
    *others, last = versions
    return f"{', '.join(others)} or {last}"


BRIDGES = _listed(release.bridge for release in RELEASES)
MEGATRON_LMS = _listed(release.core for release in RELEASES if release.has_megatron_lm)
BRIDGES_WITH_WRITER = _listed(release.bridge for release in RELEASES if release.has_writer)
CORES_WITH_WRITER = _listed(release.core for release in RELEASES if release.has_writer)
