"""Draws the results of `goodput.py` as an SVG bar chart: one row per system, and one panel per column.

The chart has its own background in both colour schemes, so it stays readable on a page whose theme differs from the
browser's.
"""

from collections.abc import Iterator, Sequence
from html import escape

from goodput_columns import COLUMNS
from goodput_results import Run, column_of, footnote, median_text, range_text
from goodput_systems import SYSTEMS

WIDTH, MARGIN, LABELS, GAP, TOP, ROW, BAR = 960, 24, 180, 16, 122, 42, 10

STYLE = """
text { font: 14px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 19px; font-weight: 600 } .strong { font-weight: 600 } .note { font-size: 12.5px; fill: #59636e }
.range { font-size: 11px; text-anchor: end }
.page { fill: #ffffff; stroke: #d1d9e0 } .track { fill: #eff2f5 } .peer { fill: #9ba6b2 } .ours { fill: #0969da }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 }
  .page { fill: #0d1117; stroke: #3d444d } .track { fill: #1c222b } .peer { fill: #656c76 } .ours { fill: #4493f8 }
}
"""


def text(x: float, y: float, content: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{style}">{escape(content)}</text>'


def bar(x: float, y: float, width: float, style: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{BAR}" rx="3" class="{style}"/>'


def cell(found: Run, x: float, y: float, full: float) -> Iterator[str]:
    ours = found["system"] == "perdure"
    yield text(x, y + 13, median_text(found), "strong" if ours else "")
    yield text(x + full, y + 13, range_text(found), "note range")
    yield bar(x, y + 19, full, "track")
    yield bar(x, y + 19, full * min(found["goodput"], 1.0), "ours" if ours else "peer")


def draw(summary: Sequence[Run]) -> str:
    """Return the chart of a result of `summarize`. Systems are sorted by their goodput in the column `ddp`."""
    cells = {(each["system"], column_of(each)): each for each in summary if each["system"] in SYSTEMS}
    systems, columns = (list(dict.fromkeys(key[part] for key in cells)) for part in (0, 1))
    systems.sort(key=lambda name: -cells.get((name, COLUMNS["ddp"]), {}).get("goodput", 0.0))
    panel = (WIDTH - 2 * MARGIN - LABELS + GAP) / max(len(columns), 1)
    height = TOP + ROW * len(systems) + 40
    title = "Goodput"
    meaning = "Training speed as a share of the speed without faults and fault tolerance: median and range of the runs."
    method = "Two ranks on CPUs; DDP with 48 MB of state unless stated."
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{title}</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="page"/>',
        text(MARGIN, 38, title, "title"),
        text(MARGIN, 59, f"{meaning} Higher is better.", "note"),
        text(MARGIN, height - 20, f"{method} {footnote(list(cells.values()))}", "note"),
    ]
    for row, name in enumerate(systems):
        parts.append(text(MARGIN, TOP + ROW * row + 22, SYSTEMS[name].label, "strong" if name == "perdure" else ""))
    for number, column in enumerate(columns):
        x = MARGIN + LABELS + panel * number
        parts += text(x, TOP - 30, column.workload.title, "strong"), text(x, TOP - 13, column.faults, "note")
        for row, name in enumerate(systems):
            if (name, column) in cells:
                parts += cell(cells[name, column], x, TOP + ROW * row, panel - GAP)
            else:
                why = "not measured" if SYSTEMS[name].can_run(column.workload) else "needs replicas"
                parts.append(text(x, TOP + ROW * row + 22, why, "note"))
    return "\n".join([*parts, "</svg>", ""])
