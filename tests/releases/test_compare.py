"""The programs of table.py have the same outcome under the checkout as under the last release.

    bin/test tests/releases --suite=release -s

COMPARE_ROWS selects the rows whose whole names match a regular expression. differences.py lists what is meant to
differ.
"""

import faulthandler
import json
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from ..gpu.machines import PYTHON
from . import versions
from .differences import INTENDED, Intended, problems
from .outcomes import Machine, cached_outcome, run_row
from .store import IN_CI, STORED
from .table import ON_CPUS, ON_GPUS, VARIED
from .versions import LAST_RELEASE, OF_CHECKOUT

BUSY_ROWS = 2
SLEEPING_ROWS = 3
"""The numbers of rows that run at once."""


def selected(rows):
    pattern = os.environ.get("COMPARE_ROWS", ".*")
    return {name: row for name, row in rows.items() if re.fullmatch(pattern, name)}


@pytest.fixture
def release():
    version = versions.unpack()
    yield version
    version.warm.end_templates()


def run_with_checkout(name, row, machine, folder):
    """Return the row's outcome, and a line for each reason for which it would prove nothing."""
    outcome = run_row(row, OF_CHECKOUT, machine, folder)
    lines = []
    if row.completes and (outcome["exit_code"][-1] != 0 or not outcome["bits"][-1]):
        lines.append(f"{name} has not completed: {outcome}")
    if row.completes and (folder / "kill").exists():
        lines.append(f"{name} has not reached its kill")
    return outcome, lines


def compare(name, row, release, machine, folder):
    """Return the problems of one row."""
    released, output = cached_outcome(row, release, machine, folder / release.name / name)
    folder = folder / OF_CHECKOUT.name / name
    current, lines = run_with_checkout(name, row, machine, folder)
    lines += problems(name, released, current)
    if lines:
        lines.append(f"    the output is in {output} and in {folder / 'output'}")
    print("\n".join(lines) or f"{name}: ok", flush=True)
    return lines


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.skipif(not selected(ON_CPUS), reason="no row is selected")
def test_programs_behave_as_in_the_release(release, tmp_path_factory):
    faulthandler.cancel_dump_traceback_later()  # its limit is that of the usual tests
    folder = tmp_path_factory.mktemp("compared")
    busy = ThreadPoolExecutor(BUSY_ROWS)
    sleeping = ThreadPoolExecutor(SLEEPING_ROWS)
    futures = {}
    lines = []
    try:
        for name, row in selected(ON_CPUS).items():
            pool = sleeping if row.sleeps else busy
            futures[name] = pool.submit(compare, name, row, release, Machine(), folder)
        for name, future in futures.items():
            lines += [f"{name}: {future.exception()!r}"] if future.exception() else future.result()
    finally:
        for future in futures.values():
            future.cancel()
        busy.shutdown()
        sleeping.shutdown()
    if lines:
        pytest.fail("\n".join(lines), pytrace=False)


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.gpus(3)
@pytest.mark.timeout(3600)
@pytest.mark.skipif(not selected(ON_GPUS), reason="no row is selected")
def test_programs_on_gpus_behave_as_in_the_release(gpus, release, tmp_path):
    faulthandler.cancel_dump_traceback_later()
    machine = Machine(str(PYTHON), gpus.environment() | {"TORCHDYNAMO_DISABLE": "1"})
    lines = []
    for name, row in selected(ON_GPUS).items():
        lines += compare(name, row, release, machine, tmp_path)
    assert lines == []


@pytest.mark.fault
@pytest.mark.parametrize("name", IN_CI)
def test_a_program_has_the_stored_outcome_of_the_release(name, tmp_path):
    stored = json.loads(STORED.read_text())
    assert stored["release"] == LAST_RELEASE, "run: python -m tests.releases.store"
    current, lines = run_with_checkout(name, VARIED[name], Machine(), tmp_path)
    lines += problems(name, stored["outcomes"][name], current)
    assert lines == [], (tmp_path / "output").read_text()


def test_each_intended_difference_names_rows():
    for change in INTENDED:
        assert change.rows.keys() <= (ON_CPUS | ON_GPUS).keys()
        assert {key for row in change.rows.values() for key in row} <= {"exit_code", "bits", "checkpoints", "resumes"}


@pytest.mark.parametrize(
    ("name", "exit_code", "is_accepted"),
    [
        ("unlisted", 93, True),
        ("unlisted", 75, False),
        ("listed", 75, True),
        ("listed", 93, False),
        ("listed", 1, False),
    ],
)
def test_exactly_the_listed_differences_must_occur(name, exit_code, is_accepted):
    intended = [Intended("a reason", {"listed": {"exit_code": [75]}})]
    lines = problems(name, {"exit_code": [93]}, {"exit_code": [exit_code]}, intended)
    assert (lines == []) == is_accepted


def test_a_clone_without_the_release_skips_the_comparison(monkeypatch):
    monkeypatch.setattr(versions, "COMMIT", "0" * 40)
    with pytest.raises(pytest.skip.Exception, match="full clone"):
        versions.unpack()
