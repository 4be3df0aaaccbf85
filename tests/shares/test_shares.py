"""The core and the shares cover all tests, take similar times, and depend only on the commit."""

import os
import subprocess
import sys

import pytest

from ..costs import DEFAULT_OF_MARKER, JOB, QUICK, Cost, expected_cost, read_table, refresh_table
from ..tree import ROOT
from .history import changed_files, share_of_commit
from .plan import BUSY_CORES, CHANGED_LIMIT_S, INSTALLATION_S, SHARES, Case, divide, estimate_s, files_within_limit
from .selection import Selection

CHECK_COLLECTION = """
from perdure.tests.shares.plan import CORE, INSTALLATION_S, SHARES, environments_of
from perdure.tests.shares.selection import Selection, cases_of

def pytest_collection_finish(session):
    names = sorted(item.nodeid for item in session.items)
    assert [start for start in CORE if not any(name.startswith(start) for name in names)] == []
    cases = cases_of(session.items)
    parts = ["core", *map(str, range(1, SHARES + 1))]
    runs = [Selection(cases, [part], session.config.rootpath).cases() for part in parts]
    assert sorted(case.name for run in runs for case in run) == names
    assert sorted(name for run in runs for name in environments_of(run)) == sorted(INSTALLATION_S)
    print("the parts are complete")
"""


def run_pytest(directory, *arguments, **env):
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *arguments]
    done = subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True, timeout=800)
    return done.stdout + done.stderr


@pytest.mark.slow
def test_each_test_of_the_whole_suite_and_each_environment_is_in_exactly_one_part(tmp_path):
    (tmp_path / "check.py").write_text(CHECK_COLLECTION)
    output = run_pytest(ROOT, "--collect-only", "-qq", "--suite=all", "-p", "check", PYTHONPATH=str(tmp_path))
    assert "the parts are complete" in output, output


@pytest.mark.slow
def test_workers_run_the_named_parts(tmp_path):
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p perdure.tests.conftest --dist=loadgroup")
    source = "import pytest\ndef test_quick(): pass\n@pytest.mark.slow\ndef test_job(): pass"
    source += "\npytestmark = pytest.mark.xdist_group('serial')"
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(source)
    output = run_pytest(tmp_path, "--parts=core,2", "--numprocesses=2", "-rp")
    assert "4 passed" in output, output
    assert "PASSED test_b.py::test_job" in output
    assert "use -k" in run_pytest(tmp_path, "--parts=2", "test_b.py")


def busy(name, seconds, **fields):
    return Case(name, cpu_s=seconds * BUSY_CORES, wall_s=0, **fields)


def waiting(name, seconds, group):
    return Case(name, cpu_s=0, wall_s=seconds, group=frozenset({group}))


def test_the_estimate_counts_what_cannot_overlap():
    assert estimate_s([busy("a", 10), busy("b", 10), waiting("c", 15, "slurm")]) == pytest.approx(20)
    assert estimate_s([waiting("a", 10, "slurm"), waiting("b", 10, "slurm"), waiting("c", 15, "netns")]) == 20
    assert estimate_s([waiting("a", 10, "slurm"), waiting("b", 5, "alone")]) == 15
    assert estimate_s([busy(name, 0, environments={"newest"}) for name in "ab"]) == INSTALLATION_S["newest"]


def test_a_serial_group_is_spread_over_the_shares_in_any_order_of_collection():
    cases = [waiting("a", 10, "slurm"), busy("b", 10), waiting("c", 10, "slurm"), busy("d", 10)]
    parts = divide(cases, count=2)
    assert [estimate_s(part) for part in parts.values()] == pytest.approx([0, 10, 10])
    assert divide(reversed(cases), count=2) == parts


def test_changed_files_are_added_until_their_limit():
    fractions = {"selected": 0.9, "newest": 0.6, "too_long": 0.6, "short": 0.3, "oldest": 0.3}
    cases = [busy(f"{file}::test", fraction * CHANGED_LIMIT_S) for file, fraction in fractions.items()]
    assert files_within_limit(["deleted", "newest", *fractions], cases[:1], cases) == ["newest", "short"]


def git(directory, *arguments):
    env = {"PATH": os.environ["PATH"], "GIT_AUTHOR_DATE": "@1 +0000", "GIT_COMMITTER_DATE": "@1 +0000"}
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
    subprocess.run(command, cwd=directory, env=env, capture_output=True, check=True, timeout=300)


def commit(directory, file):
    (directory / file).write_text(file)
    git(directory, "add", file)
    git(directory, "commit", "-m", file)


@pytest.fixture
def repository(tmp_path):
    git(tmp_path, "init", "full")
    for file in "abc":
        commit(tmp_path / "full", file)
    return tmp_path / "full"


def test_the_commits_reach_every_share(repository):
    missing = {str(number + 1) for number in range(SHARES)}
    for number in range(200):
        commit(repository, str(number))
        missing.discard(share_of_commit(repository))
        if not missing:
            break
    assert not missing


@pytest.mark.parametrize(("depth", "changed"), [(1, []), (2, ["d"]), (9, ["d", "c", "b"])])
def test_a_shallow_clone_has_the_same_share_and_only_true_changes(repository, tmp_path, depth, changed):
    git(repository, "mv", "a", "moved")
    commit(repository, "d")
    git(tmp_path, "clone", f"--depth={depth}", repository.as_uri(), "clone")
    assert share_of_commit(tmp_path / "clone") == share_of_commit(repository)
    assert changed_files(tmp_path / "clone") == changed


def test_the_printed_command_repeats_a_run_without_git(repository, tmp_path):
    cases = [busy(f"{file}::test", 1, is_core=file == "a") for file in "abcdefghij"]
    selection = Selection(cases, ["core", "changed", "share"], repository)
    assert set(cases[:3]) <= set(selection.cases()) < set(cases)
    printed = selection.describe().partition(".ci/run --parts=")[2].strip()
    assert Selection(cases, printed.split(","), tmp_path).cases() == selection.cases()
    assert Selection(cases, ["core", "changed", "share"], tmp_path).parts == ["core", "1"]


@pytest.mark.parametrize("part", ["0", str(SHARES + 1), "test_absent.py", ""])
def test_an_unknown_part_is_an_error(tmp_path, part):
    with pytest.raises(pytest.UsageError, match=f"--parts has '{part}'"):
        Selection([], [part], tmp_path).cases()


def test_a_refresh_changes_only_the_measured_files(tmp_path):
    measured = "tests/test_docs.py"
    other = "tests/test_house.py"
    rows = {
        "table": ["file cpu_s wall_s", f"{measured} 9 9", f"{other} 7 8", "tests/test_deleted.py 1 1"],
        "first": ["cpu_s wall_s timed suite test", f"50 50 0 all {measured}::a", f"1 2 0 smoke {measured}::b"],
        "second": [f"3 4 0 all {measured}::a", f"0 0 0 quick {other}::a", f"50 50 0 release {other}::b"],
    }
    for name, lines in rows.items():
        (tmp_path / name).write_text("\n".join(lines).replace(" ", "\t"))
    refresh_table([tmp_path / "first", tmp_path / "second"], tmp_path / "table")
    table = read_table(tmp_path / "table")
    assert table == {measured: Cost(2, 3), other: Cost(7, 8)}
    assert expected_cost(f"{measured}::new", {"slurm"}, table) == Cost(2, 3)
    assert expected_cost(f"{measured}::new", set(), table) == QUICK
    assert expected_cost("test_new.py::a", {"slurm"}, table) == DEFAULT_OF_MARKER["slurm"]
    assert expected_cost("test_new.py::a", {"fault"}, table) == JOB
