"""Draws the results of `goodput.py` as an SVG bar chart: one row per system, and one panel per column.

The chart has its own background in both colour schemes, so it stays readable on a page whose theme differs from the
browser's.
"""

from collections.abc import Iterator
from html import escape

from goodput_results import Figures, Spread, Table
from goodput_systems import OURS, SYSTEMS
from goodput_tables import absence, footnote, labels_by_goodput, marks, range_text
from goodput_workloads import COLUMNS, Column, Fault

WIDTH, MARGIN, LABELS, GAP, TOP, ROW, BAR = 1040, 24, 184, 18, 122, 42, 10

STYLE = """
text { font: 14px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 19px; font-weight: 600 } .strong { font-weight: 600 } .note { font-size: 12.5px; fill: #59636e }
.range { font-size: 11px; text-anchor: end }
.page { fill: #ffffff; stroke: #d1d9e0 } .track { fill: #eff2f5 } .peer { fill: #9ba6b2 } .ours { fill: #0969da }
.seeds { stroke: #1f2328; stroke-width: 1.2; fill: none }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 } .seeds { stroke: #f0f6fc }
  .page { fill: #0d1117; stroke: #3d444d } .track { fill: #1c222b } .peer { fill: #656c76 } .ours { fill: #4493f8 }
}
"""


def text(x: float, y: float, content: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{style}">{escape(content)}</text>'


def bar(x: float, y: float, width: float, style: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{BAR}" rx="3" class="{style}"/>'


def cell(job: Figures, goodput: Spread, x: float, y: float, full: float, *, is_best: bool) -> Iterator[str]:
    median, low, high = (full * min(share, 1.0) for share in goodput)
    yield text(x, y + 13, f"{goodput.median:.1%}{marks(job)}", "strong" if is_best else "")
    yield text(x + full, y + 13, range_text(goodput, 100), "note range")
    yield bar(x, y + 19, full, "track")
    yield bar(x, y + 19, median, "ours" if job.system == OURS else "peer")
    left, right, top = x + low, x + high, y + 21
    yield f'<path d="M{left:.1f} {top}v6m0 -3H{right:.1f}m0 -3v6" class="seeds"/>'


def panel(table: Table, column: Column, systems: list[str], x: float, width: float) -> Iterator[str]:
    jobs = {system: table[system, *column] for system in systems if (system, *column) in table}
    best = max((job.goodput.median for job in jobs.values() if job.goodput), default=None)
    rates = {f"SIGKILL every {job.period_s:g} s" for job in jobs.values()}
    yield text(x, TOP - 30, column.title, "strong")
    yield text(x, TOP - 13, "DDP" if column.fault is Fault.NONE else ", ".join(sorted(rates)), "note")
    for row, system in enumerate(systems):
        job = jobs.get(system)
        if job is None or job.goodput is None:
            yield text(x, TOP + ROW * row + 22, absence(system, column), "note")
        else:
            yield from cell(job, job.goodput, x, TOP + ROW * row, width, is_best=job.goodput.median == best)


def draw(table: Table) -> str:
    """Return the chart. Systems are sorted by their goodput with DDP, and the best median of a column is bold."""
    table = {key: job for key, job in table.items() if job.system in SYSTEMS and (job.workload, job.fault) in COLUMNS}
    labels = labels_by_goodput(table)
    pitch = (WIDTH - 2 * MARGIN - LABELS + GAP) / len(COLUMNS)
    height = TOP + ROW * len(labels) + 40
    title = "Goodput"
    meaning = (
        "Training speed as a share of the speed without faults and fault tolerance: median and range of the seeds."
    )
    method = "Two ranks on CPUs; DDP with 48 MB of state unless stated."
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{title}</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="page"/>',
        text(MARGIN, 38, title, "title"),
        text(MARGIN, 59, f"{meaning} The best of each column is bold.", "note"),
        text(MARGIN, height - 20, f"{method} {footnote(table.values())}", "note"),
    ]
    for row, label in enumerate(labels.values()):
        parts.append(text(MARGIN, TOP + ROW * row + 22, label))
    for number, column in enumerate(COLUMNS):
        parts += panel(table, column, list(labels), MARGIN + LABELS + pitch * number, pitch - GAP)
    return "\n".join([*parts, "</svg>", ""])
