"""Trace one recovery: what each process does between the fault and the first collective.

The job is the one of `restart.py`. The run with the median time is shown. `peers/tracing` lists the traced functions.
"""

import sys
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import NamedTuple

import systems
from harness import PEERS, Row, argument_parser, parse_options, report
from restart import QUIET_WITHOUT_RESERVE_S
from systems import Recovery, Scenario

LABELS, BARS, LINE = 260, 640, 18
"""SVG layout in pixels: label width, bar area width and line height."""
COLOURS = {"controller": "#b45309", "agent": "#047857"}


class Hop(NamedTuple):
    """One call of a traced function. Times are relative to the fault."""

    began_ms: float
    ended_ms: float
    who: str
    what: str


def trace(scenario: Scenario) -> tuple[Recovery, list[Hop]]:
    with NamedTemporaryFile("r", prefix="perdure-trace-") as stamps:
        (recovery,) = systems.perdure(scenario, PYTHONPATH=str(PEERS / "tracing"), TRACE_FILE=stamps.name)
        lines = [line.split("\t") for line in stamps.read().splitlines()]
    hops: list[Hop] = []
    for *times, who, what in lines:
        began, ended = (round(1e3 * (float(each) - recovery.fault_at), 2) for each in times)
        if 0 <= began < recovery.collective_ms:
            hops.append(Hop(began, ended, who if who in COLOURS else f"slot {who.rpartition('/')[2]}", what))
    return recovery, sorted(hops)


def picture(recovery: Recovery, hops: list[Hop]) -> str:
    """Render an SVG timeline with one row per process and activity, and one bar per call."""
    lines = sorted(dict.fromkeys((hop.who, hop.what) for hop in hops), key=lambda line: line[0])
    height, scale = LINE * (len(lines) + 3), BARS / recovery.collective_ms
    parts = ['<rect width="100%" height="100%" fill="white"/>']
    for at, text in ((0.0, "fault"), (recovery.enter_ms, "in the function"), (recovery.collective_ms, "through")):
        x = LABELS + at * scale
        parts.append(f'<path d="M{x:.0f} 4V{height}" stroke="#999"/>')
        parts.append(f'<text x="{x - 4:.0f}" y="{LINE}" text-anchor="end">{text}: {at:.1f} ms</text>')
    parts += [f'<text x="8" y="{LINE * row + 11}">{who}: {what}</text>' for row, (who, what) in enumerate(lines, 2)]
    for began, ended, who, what in hops:
        place = f'x="{LABELS + began * scale:.0f}" y="{LINE * (lines.index((who, what)) + 2)}"'
        size = f'width="{max((ended - began) * scale, 2):.0f}" height="{LINE - 5}"'
        parts.append(f'<rect {place} {size} fill="{COLOURS.get(who, "#1d4ed8")}"/>')
    frame = f'width="{LABELS + BARS + 10}" height="{height}" font-family="sans-serif" font-size="12"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {frame}>', *parts, "</svg>\n"])


def main() -> int:
    parser = argument_parser("Show a timeline of one recovery.")
    parser.add_argument("--fault", choices=["exception", "sigkill"], default="sigkill")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--reserves", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=5)
    parser.add_argument("--svg", type=Path, help="also write the timeline to this SVG file")
    options = parse_options(parser, jobs=1)
    scenario = Scenario(options.ranks, options.fault, 1, options.reserves, "default")
    if not options.quick:
        scenario = scenario._replace(quiet_s=QUIET_WITHOUT_RESERVE_S)
    found = sorted(trace(scenario) for _ in range(options.jobs))
    recovery, hops = found[len(found) // 2]
    if options.svg:
        options.svg.write_text(picture(recovery, hops))
    case = f"{options.fault} ranks={options.ranks} reserves={options.reserves}{', early' if options.quick else ''}"
    entered, through = [each.enter_ms for each, _ in found], [each.collective_ms for each, _ in found]
    rows = [Row(case, "restart", "ms", entered, through, "first collective")]
    if options.json:
        report("trace", rows, True, hops=[hop._asdict() for hop in hops])
        return 0
    print("since fault    time  process    activity")
    for hop in hops:
        print(f"{hop.began_ms:8.2f} ms {hop.ended_ms - hop.began_ms:+7.2f}  {hop.who:<11}{hop.what}")
    report("trace", rows, False)
    return 0


if __name__ == "__main__":
    sys.exit(main())
