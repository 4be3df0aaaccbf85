"""The benchmark of growth covers the whole public surface, judges by the ratio, and runs. Speed is not tested."""

import json
import re
import sys

import pytest

import perdure

from ..surface import STORED
from ..warm import run_warm
from .running import BENCHMARKS, imported

FRAMEWORK_NAME = re.compile(r"perdure\.((?:huggingface|lightning|torchtitan|megatron)\.\w+)")


@pytest.fixture
def growth(monkeypatch):
    with imported("growth", monkeypatch) as module:
        yield module


def public_names() -> tuple[set[str], dict[str, set[str]]]:
    """Return the pinned commands and imports as the table spells them, and the members of each class."""
    names = set()
    members = {}
    for line in (STORED / "surface" / f"{perdure.__version__}.txt").read_text().splitlines():
        kind, _, name = line.partition(" ")
        if kind == "command":
            names.add(f"perdure {name}")
        elif kind == "import":
            of_framework = FRAMEWORK_NAME.fullmatch(name)
            names.add(of_framework[1] if of_framework else name.rpartition(".")[2])
        elif kind == "member":
            *_, owner, member = name.split()[0].split(".")
            members.setdefault(owner, set()).add(f"{owner}.{member}")
    return names, members


def names_in(texts) -> set[str]:
    return {name.partition(" --")[0].strip() for text in texts for name in text.split(",")}


def test_each_command_and_public_name_has_a_row_or_a_reason(growth):
    table = sys.modules["growth_table"]
    timed = names_in(case.names for case in table.CASES)
    excused = names_in(table.WITHOUT_ROW.values())
    assert not timed & excused
    expected, members = public_names()
    for owner, own in members.items():
        if own & (timed | excused):
            expected = expected - {owner} | own
    assert timed | excused == expected, "update benchmarks/growth_table.py"


@pytest.mark.parametrize(
    ("cost_s", "is_too_fast"),
    [(lambda size: size * 1e-3, False), (lambda size: size**2 * 1e-6, True), (lambda size: size**2 * 1e-9, False)],
    ids=["linear", "quadratic", "unnoticeable"],
)
def test_only_a_row_that_outgrows_its_work_is_printed(growth, monkeypatch, capsys, cost_s, is_too_fast):
    def workload(size, stopwatch):
        stopwatch.cpu_s = cost_s(size)

    monkeypatch.setattr(growth, "CASES", [growth.Case("example", 100, "items", workload)])
    monkeypatch.setattr(growth, "isolate_network", lambda: None)
    monkeypatch.setattr(growth.torch, "set_num_threads", lambda count: None)
    monkeypatch.setattr(sys, "argv", ["growth.py"])
    assert growth.main() == is_too_fast
    assert ("example" in capsys.readouterr().out) == is_too_fast


@pytest.mark.slow
@pytest.mark.netns
def test_every_row_runs(growth):
    done = run_warm([sys.executable, BENCHMARKS / "growth.py", "--json", "--scale=0"])
    assert done.stdout, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert len(rows) == len(growth.CASES)
    assert all(row["usual_s"] > 0 and row["large_s"] > 0 for row in rows)
