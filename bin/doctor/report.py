"""What `perdure doctor` finds on each node, and from that what it says of all. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from ...protocol.config.rules import Violation
from ...protocol.host.text import counted

SHOWN = 4
"""Names in a list, until the others are only counted."""

SKEW_S = 1.0
"""By how much clocks may differ."""

MUST_AGREE = frozenset({"perdure", "Python", "torch", "NCCL"})
"""Facts that make ranks fail where they differ. Other differences may be meant."""


class Diagnosis(msgspec.Struct, frozen=True):
    """One thing that is wrong, and what to do, in one line."""

    text: str
    is_error: bool = True
    """A job would fail or lose its protection; otherwise it may get slower, or stranger."""


def diagnoses_of(wrong: Iterable[Violation]) -> Iterator[Diagnosis]:
    for each in wrong:
        yield Diagnosis(f"{each.given}; rule: {each.rule}; fix: {each.fix}")


class NodeReport(msgspec.Struct, frozen=True):
    """What is known of one node."""

    node: str
    diagnoses: tuple[Diagnosis, ...]
    facts: Mapping[str, str]
    """What should be the same on all nodes: versions, and variables of the environment."""
    ahead_s: float = 0.0
    """By how much its clock is ahead of the first node's, at least."""

    def with_diagnoses(self, *diagnoses: Diagnosis) -> "NodeReport":
        return msgspec.structs.replace(self, diagnoses=(*self.diagnoses, *diagnoses))


def judge(reports: Sequence[NodeReport]) -> Iterator[tuple[str, Diagnosis]]:
    """Every diagnosis once, each with the names of its nodes; errors first."""
    nodes: dict[Diagnosis, list[str]] = {}
    for report in reports:
        for diagnosis in report.diagnoses:
            nodes.setdefault(diagnosis, []).append(report.node)
    found = [(names(each) if len(reports) > 1 else each[0], diagnosis) for diagnosis, each in nodes.items()]
    found += [("nodes differ", diagnosis) for diagnosis in differences(reports)]
    yield from sorted(found, key=lambda each: not each[1].is_error)


def differences(reports: Sequence[NodeReport]) -> Iterator[Diagnosis]:
    for fact in sorted({name for report in reports for name in report.facts}):
        values: dict[str, list[str]] = {}
        for report in reports:
            values.setdefault(report.facts.get(fact, "not set"), []).append(report.node)
        if len(values) > 1:
            shown = "; ".join(f"{value} on {names(nodes)}" for value, nodes in values.items())
            yield Diagnosis(f"{fact} is {shown}: use one for all nodes", fact in MUST_AGREE)
    late = [report for report in reports if abs(report.ahead_s) > SKEW_S]
    if late:
        worst = max(late, key=lambda report: abs(report.ahead_s))
        text = f"clocks are off on {names([report.node for report in late])}, by {worst.ahead_s:+.1f} s on {worst.node}"
        yield Diagnosis(f"{text}, and times in the log mislead: run chrony or ntpd on every node", is_error=False)


def names(nodes: Sequence[str]) -> str:
    """`n0, n1 and n2`; of many the first ones and a number."""
    if len(nodes) > SHOWN + 1:
        return f"{', '.join(nodes[:SHOWN])} and {counted(len(nodes) - SHOWN, 'other')}"
    *first, last = nodes
    return f"{', '.join(first)} and {last}" if first else last
