"""Reports on a recording of `bin/test --lines=DIRECTORY`. The recorded source files must not have changed."""

import argparse
import ast
import os
import re
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

from .probes import probed_statements, read_index
from .recorder import read_reached


class Line(NamedTuple):
    path: Path
    number: int
    function: ast.FunctionDef


def probed_lines(directory: Path) -> dict[int, Line]:
    """Return the lines that have a probe, by the position of their byte."""
    index = read_index(directory)
    root = os.path.commonpath(map(os.path.dirname, index))
    lines = {}
    for name, (start, _) in index.items():
        path = Path(name).relative_to(root)
        for function, _, statement in probed_statements(ast.parse(Path(name).read_bytes())):
            lines[start + statement.lineno] = Line(path, statement.lineno, function)
    return lines


def print_coverage(lines: dict[int, Line], reached: set[int]) -> None:
    totals = Counter(line.path.parts[0] for line in lines.values())
    counts = Counter(lines[position].path.parts[0] for position in reached)
    totals["total"] = len(lines)
    counts["total"] = len(reached)
    for name, total in totals.items():
        print(f"{name:20} {counts[name]:6} of {total:6} {counts[name] / total:7.1%}")


def print_by_function(lines: dict[int, Line], positions: set[int]) -> None:
    sizes = Counter(line.function for line in lines.values())
    numbers = defaultdict(list)
    for position in sorted(positions):
        line = lines[position]
        numbers[line.path, line.function].append(line.number)
    for (path, function), listed in numbers.items():
        if len(listed) == sizes[function]:
            listed = ["whole function"]
        print(f"{path}:{function.lineno} {function.name}:", *listed)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.lines", description=__doc__)
    parser.add_argument("directory", type=Path)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--unreached", action="store_true", help="list the lines that no test reaches")
    choice.add_argument("--only", metavar="REGEX", help="list the lines that only the matching tests reach")
    parser.add_argument("--without", metavar="REGEX", help="ignore the matching tests")
    options = parser.parse_args(arguments)

    matching = set()
    others = set()
    for test, reached in read_reached(options.directory):
        if options.without and re.search(options.without, test):
            continue
        positions = (match.start() for match in re.finditer(b"\1", reached))
        if options.only and re.search(options.only, test):
            matching.update(positions)
        else:
            others.update(positions)
    lines = probed_lines(options.directory)
    if options.only:
        if not matching:
            parser.error(f"no test that matches {options.only!r} has reached a line")
        print_by_function(lines, matching - others)
    elif options.unreached:
        print_by_function(lines, lines.keys() - others)
    else:
        print_coverage(lines, others)


if __name__ == "__main__":
    main()
