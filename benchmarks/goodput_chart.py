"""Draws the results of `goodput.py` as an SVG bar chart: one row per system, and one panel per workload.

The chart has its own background in both colour schemes, so it stays readable on a page whose theme differs from the
browser's.
"""

import math
from collections.abc import Iterator, Sequence
from html import escape

from goodput_results import Figures
from goodput_systems import SYSTEMS
from goodput_tables import METHOD, estimate_text, footnote, marks
from goodput_workloads import MTBF_S, Fault, Workload

WIDTH, MARGIN, LABELS, GAP, TOP, ROW, BAR = 1040, 24, 200, 18, 106, 42, 10

STYLE = """
text { font: 14px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 19px; font-weight: 600 } .strong { font-weight: 600 } .note { font-size: 12.5px; fill: #59636e }
.lost { font-size: 11px; text-anchor: end }
.page { fill: #ffffff; stroke: #d1d9e0 } .track { fill: #eff2f5 } .peer { fill: #9ba6b2 } .ours { fill: #0969da }
.interval { stroke: #1f2328; stroke-width: 1.2; fill: none }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 } .interval { stroke: #f0f6fc }
  .page { fill: #0d1117; stroke: #3d444d } .track { fill: #1c222b } .peer { fill: #656c76 } .ours { fill: #4493f8 }
}
"""


def text(x: float, y: float, content: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{style}">{escape(content)}</text>'


def bar(x: float, y: float, width: float, style: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{BAR}" rx="3" class="{style}"/>'


def result(cell: Figures, x: float, y: float, full: float) -> Iterator[str]:
    mean, margin = cell.goodput
    yield text(x, y + 13, f"{estimate_text(cell.goodput, 100, digits=1)} %{marks(cell)}")
    yield text(x + full, y + 13, f"{cell.costs['lost_ms'].mean / 1e3:.2f} s per kill", "note lost")
    yield bar(x, y + 19, full, "track")
    yield bar(x, y + 19, full * min(mean, 1), "ours" if SYSTEMS[cell.system].is_perdure else "peer")
    if not math.isnan(margin):
        left = x + full * max(mean - margin, 0)
        right = x + full * min(mean + margin, 1)
        yield f'<path d="M{left:.1f} {y + 21}v6m0 -3H{right:.1f}m0 -3v6" class="interval"/>'


def panel(table: Sequence[Figures], workload: Workload, systems: list[str], x: float, width: float) -> Iterator[str]:
    cells = {cell.system: cell for cell in table if cell.workload == workload}
    yield text(x, TOP - 13, workload.title, "strong")
    for row, system in enumerate(systems):
        y = TOP + ROW * row
        if system in cells:
            yield from result(cells[system], x, y, width)
        elif SYSTEMS[system].needs_replicas and workload.is_sharded:
            yield text(x, y + 22, "needs replicas", "note")
        else:
            yield text(x, y + 22, "not measured", "note")


def draw(table: Sequence[Figures]) -> str:
    """Return the chart of the workloads that were measured with deaths. The first of them orders the systems."""
    table = [cell for cell in table if cell.system in SYSTEMS and cell.fault is Fault.DEATH]
    labels = {cell.system: cell.label for cell in table}
    workloads = dict.fromkeys(cell.workload for cell in table)
    pitch = (WIDTH - 2 * MARGIN - LABELS + GAP) / max(len(workloads), 1)
    height = TOP + ROW * len(labels) + 58
    title = f"Goodput with a SIGKILL every {MTBF_S:g} s"
    meaning = "Share of the speed without faults and fault tolerance, from the mean time per step and per kill"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{title}</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="page"/>',
        text(MARGIN, 38, title, "title"),
        text(MARGIN, 59, f"{meaning}, with 95 % confidence intervals.", "note"),
        text(MARGIN, height - 38, METHOD, "note"),
        text(MARGIN, height - 20, footnote(table), "note"),
    ]
    for row, label in enumerate(labels.values()):
        parts.append(text(MARGIN, TOP + ROW * row + 22, label))
    for number, workload in enumerate(workloads):
        parts += panel(table, workload, list(labels), MARGIN + LABELS + pitch * number, pitch - GAP)
    return "\n".join([*parts, "</svg>", ""])
