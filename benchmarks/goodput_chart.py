"""Draws the results of `goodput.py` as an SVG bar chart: one row per system, and one panel per fault rate.

The chart has its own background in both colour schemes, so it stays readable on a page whose theme differs from the
browser's.
"""

from collections.abc import Iterator, Sequence
from html import escape
from typing import Any

from goodput_systems import SYSTEMS

WIDTH, MARGIN, LABELS, GAP, TOP, ROW, BAR = 880, 24, 184, 20, 108, 32, 20
VALUE = 54
"""The room for a value to the right of a full bar."""

STYLE = """
text { font: 14px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 19px; font-weight: 600 } .strong { font-weight: 600 } .note { font-size: 12.5px; fill: #59636e }
.page { fill: #ffffff; stroke: #d1d9e0 } .track { fill: #eff2f5 } .peer { fill: #9ba6b2 } .ours { fill: #0969da }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 }
  .page { fill: #0d1117; stroke: #3d444d } .track { fill: #1c222b } .peer { fill: #656c76 } .ours { fill: #4493f8 }
}
"""

Run = dict[str, Any]


def text(x: float, y: float, content: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{style}">{escape(content)}</text>'


def bar(x: float, y: float, width: float, style: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{BAR}" rx="3" class="{style}"/>'


def cell(run: Run | None, x: float, y: float, full: float) -> Iterator[str]:
    yield bar(x, y, full, "track")
    if run is None:
        yield text(x + 8, y + 15, "not measured", "note")
        return
    ours = run["system"] == "perdure"
    marks = "†" if run["cut_off"] else "" if run["identical"] else "*"
    yield bar(x, y, full * min(run["goodput"], 1.0), "ours" if ours else "peer")
    yield text(x + full + 7, y + 15, f"{run['goodput']:.1%}{marks}", "strong" if ours else "")


def footnote(runs: Sequence[Run]) -> str:
    notes = ["† Did not finish."] if any(run["cut_off"] for run in runs) else []
    if any(run["identical"] is False for run in runs):
        notes.append("* The final weights are not bit-identical.")
    method = "Two DDP ranks on CPUs, 48 MB of state, steps of 0.2 s."
    return " ".join([method, *(notes or ["All runs end with bit-identical weights."])])


def draw(rows: Sequence[Run]) -> str:
    """Return the chart of the evaluated runs with faults. Systems are sorted by their goodput in the first panel."""
    runs = {
        (row["system"], row["mtbf_s"]): row
        for row in sorted(rows, key=lambda row: (row["mtbf_s"], -row.get("goodput", 0.0)))
        if row["system"] in SYSTEMS and row["mtbf_s"] and "goodput" in row
    }
    systems, rates = (list(dict.fromkeys(key[part] for key in runs)) for part in (0, 1))
    panel = (WIDTH - 2 * MARGIN - LABELS + GAP) / max(len(rates), 1)
    height = TOP + ROW * len(systems) + 40
    title = "Goodput while ranks are being killed"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{title}</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="page"/>',
        text(MARGIN, 38, title, "title"),
        text(MARGIN, 59, "Training speed as a share of the speed without faults. Higher is better.", "note"),
        text(MARGIN, height - 20, footnote(list(runs.values())), "note"),
    ]
    for row, name in enumerate(systems):
        parts.append(text(MARGIN, TOP + ROW * row + 15, SYSTEMS[name].label, "strong" if name == "perdure" else ""))
    for column, mtbf_s in enumerate(rates):
        x = MARGIN + LABELS + panel * column
        parts.append(text(x, TOP - 13, f"SIGKILL every {mtbf_s:g} s", "strong"))
        for row, name in enumerate(systems):
            parts += cell(runs.get((name, mtbf_s)), x, TOP + ROW * row, panel - GAP - VALUE)
    return "\n".join([*parts, "</svg>", ""])
