"""Masks the secrets in a node's reports, so that none reaches the controller.

The controller then cannot pass them to its journal, log, history, metrics or notifications. Masking them there would
be too late: only the node knows the variables that a script has set, and the controller shortens texts.

Only the fields in `_TEXTS` change. The others may be paths or names on which the controller acts.
"""

from collections.abc import Collection
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from ..error_texts import signs_in
from ..faults import Fault
from ..host.credentials import masked_text

_TEXTS = frozenset(
    {
        "detail", "doubt", "error", "message", "obstacle", "reason", "refusal", "stacks", "stderr", "text", "trouble",
        "unwritable", "why",
    }
)  # fmt: skip


def masked[T](report: T, secrets: Collection[str]) -> T:
    """Return `report` without these values and the secrets of URLs. A fault keeps what its whole message shows."""
    if type(report) is tuple:
        return cast(T, tuple(masked(item, secrets) for item in cast("tuple[Any, ...]", report)))
    if not isinstance(report, msgspec.Struct):
        return report
    changed: dict[str, Any] = {}
    for name in report.__struct_fields__:
        old = getattr(report, name)
        if type(old) is str and name in _TEXTS:
            new = masked_text(old, secrets)
        else:
            new = masked(old, secrets)
        if new is not old and new != old:
            changed[name] = new
    if isinstance(report, Fault) and "message" in changed:
        changed["masked_signs"] = report.masked_signs | (signs_in(report.message) - signs_in(changed["message"]))
    if not changed:
        return report
    return replace(report, **changed)
