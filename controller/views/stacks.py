"""The text of `perdure stacks`: each group's stack, and then one line per group, where a terminal shows it last."""

from collections.abc import Iterator

from ...protocol.host.text import and_more, counted, plural, printable, shortened
from ...protocol.reports.stacks import Frame, Members, StackGroup, StackReport
from ..core.state import wording
from .frames import without_own_frames

RANGES_LISTED = 8
NODES_WIDTH = 80


def summary(report: StackReport) -> str:
    """Describe a report in one line: `8 processes in 3 groups; no stack from rank 3 on n0`."""
    text = f"{report.count} process{'' if report.count == 1 else 'es'} in {counted(report.group_count, 'group')}"
    if report.without_stack.count:
        return f"{text}; no stack from {describe_members(report.without_stack)}"
    return text


def stack_lines(report: StackReport, *, all_frames: bool) -> Iterator[str]:
    """Yield the printable lines of `report`. `all_frames` keeps perdure's own frames."""
    return map(printable, _lines(report, all_frames))


def _lines(report: StackReport, all_frames: bool) -> Iterator[str]:
    for group in filter(lambda group: group.threads, report.groups):
        yield f"{describe_members(group)}: {group.trouble}" if group.trouble else describe_members(group)
        for index, thread in enumerate(group.threads):
            yield f"  {'another' if index else 'main'} thread, most recent call first:"
            text = "\n".join(f"    {printable(_frame(frame))}" for frame in thread)
            yield from (text if all_frames else without_own_frames(text)).splitlines()
        yield ""
    yield summary(report)
    width = len(str(report.count))
    for group in report.groups:
        yield f"  {group.count:>{width}}  {describe_members(group)}: {describe_place(group)}"
    if report.left_out.count:
        groups = counted(report.group_count - len(report.groups), "more group")
        yield f"  {report.left_out.count:>{width}}  {describe_members(report.left_out)}: in {groups}, left out"


def _frame(frame: Frame) -> str:
    return f'File "{frame.file}", line {frame.line} in {frame.function}' if frame.file else f"[{frame.function}]"


def describe_place(group: StackGroup) -> str:
    place = group.place and f"at {group.place.file}:{group.place.line}, in {group.place.function}"
    return "; ".join(filter(None, (group.trouble, place)))


def describe_members(members: Members) -> str:
    """Name some processes: `ranks 0-2, 4-15 on n[0-1]`, or `n0/8 (no rank) on n0`."""
    names: list[str] = []
    if members.rank_count:
        listed = members.ranks[:RANGES_LISTED]
        names.append(f"{plural(members.rank_count, 'rank')} {wording.ranges(listed, members.rank_count)}")
    if slots := members.slots[:RANGES_LISTED]:
        omitted = members.count - members.rank_count - len(slots)
        names.append(f"{and_more(slots, omitted)} (no rank)")
    nodes = shortened(members.nodes, NODES_WIDTH)
    count = f" ({counted(members.node_count, 'node')})" if nodes.endswith("...") else ""
    return f"{' and '.join(names)} on {nodes}{count}"
