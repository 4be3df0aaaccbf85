"""The test runner's own plugins: suites, strict skips, costs and CPU sharing; and what bin/test installs."""

import fcntl
import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from . import steady
from .conftest import add_implied_markers, order_for_workers
from .cpu_sharing import TURN_S, CpuSharing, may_start
from .gpu.machines import machine_for
from .leftovers import orphaned_files, remove_new_orphans
from .mentions import Mentions
from .shares.plan import INSTALLATION_S, Case
from .shares.selection import Selection
from .stubcuda import machine as stub
from .suites import EXPECTED_SKIPS, SUITES, belongs_to
from .warm import COLD, run_warm


@pytest.mark.parametrize(
    ("markers", "suites"),
    [
        ((), SUITES),
        (("fault", "smoke"), ("smoke", "all", "release")),
        (("slow",), ("all", "release")),
        (("slow", "smoke", "cuda"), ("all", "release")),
        (("smoke", "release"), ("release",)),
    ],
)
def test_each_suite_includes_the_one_before_it(markers, suites):
    assert tuple(suite for suite in SUITES if belongs_to(suite, markers)) == suites


@pytest.mark.parametrize(
    ("timed", "idle", "most"), [(False, False, 2), (True, False, 2), (True, True, 3), (False, True, 9)]
)
def test_further_tests_need_an_idle_core(timed, idle, most):
    assert sum(may_start(running, 2, timed=timed, has_idle_core=lambda: idle) for running in range(9)) == most


def item_with(*markers):
    return Mock(get_closest_marker=lambda name: name in markers or None)


def test_other_workers_wait_until_the_last_test_that_runs_alone_has_ended(tmp_path):
    sharing = CpuSharing(tmp_path)
    alone = item_with("alone")

    def may_another_worker_start():
        with open(tmp_path / "machine") as machine:
            try:
                fcntl.flock(machine, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True

    for next_item in (alone, item_with()):
        protocol = sharing.pytest_runtest_protocol(alone, next_item)
        next(protocol)
        sharing.reserve(2)
        assert not may_another_worker_start()
        next(protocol, None)
        assert may_another_worker_start() == (next_item is not alone)

    protocol = sharing.pytest_runtest_protocol(item_with(), None)
    next(protocol)
    assert may_another_worker_start()
    with pytest.raises(pytest.fail.Exception, match="a timeout of 2 s: mark the test `alone`"):
        sharing.reserve(2)
    next(protocol, None)
    sharing.pytest_unconfigure()


@pytest.mark.parametrize(
    ("first", "duration_s", "second", "keeps_turn"),
    [
        (item_with(), 0, item_with(), True),
        (item_with(), TURN_S, item_with(), False),
        (item_with(), 0, item_with("timed"), False),
        (item_with(), 0, item_with("alone"), False),
        (item_with("timed"), 0, item_with(), False),
        (item_with(), 0, None, False),
    ],
)
def test_a_worker_keeps_its_turn_only_after_a_brief_ordinary_test(tmp_path, first, duration_s, second, keeps_turn):
    clock = Mock(return_value=0)
    sharing = CpuSharing(tmp_path, clock)
    protocol = sharing.pytest_runtest_protocol(first, second)
    next(protocol)
    clock.return_value = duration_s
    next(protocol, None)
    assert bool(sharing._running()) == keeps_turn
    sharing.pytest_unconfigure()


def test_workers_begin_with_the_long_groups_and_end_with_the_tests_that_run_alone():
    def item_in(group):
        markers = [pytest.mark.xdist_group(group)] if group else []
        return Mock(group=group, iter_markers=lambda name: markers)

    items = [item_in(group) for group in ("alone", "alone", None, None, "small", "large", "large", "slurm")]
    order_for_workers(items)
    assert [item.group for item in items] == ["slurm", "large", "large", "small", None, None, "alone", "alone"]


def test_a_semaphore_is_an_orphan_only_after_its_process_has_died():
    source = """if True:
        import _multiprocessing, os, sys
        semaphore = _multiprocessing.SemLock(1, 1, 1, f"/mp-test{os.getpid()}", False)
        print(flush=True)
        sys.stdin.read()
    """
    with subprocess.Popen([sys.executable, "-c", source], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        path = Path(f"/dev/shm/sem.mp-test{process.pid}")
        process.stdout.readline()
        assert path.exists()
        assert path not in orphaned_files()
    remove_new_orphans(earlier=orphaned_files() - {path})
    assert not path.exists()


SAMPLE = """
import pytest, subprocess, sys
def test_busy_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])
def test_missing_package():
    pytest.importorskip("no_such_package")
def test_missing_kernel_feature():
    pytest.skip("no loop device can be mounted here")
"""


def test_only_users_of_the_fixture_count_as_gpu_tests():
    for parameters, markers in [({}, ["cuda", "slow"]), ({"gpus": 8}, [])]:
        item = Mock(path=Path(__file__), fixturenames=["tmp_path", "gpus"], callspec=Mock(params=parameters))
        add_implied_markers(item)
        assert [call.args[0] for call in item.add_marker.call_args_list] == markers


@pytest.mark.slow
def test_unexpected_skips_fail_and_costs_include_children(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_package')")
    options = ["-p", "perdure.tests.conftest", "--strict-skips", "--costs=costs", "--continue-on-collection-errors"]
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert "1 failed, 1 passed, 1 skipped, 1 error" in done.stdout, done.stdout + done.stderr
    (row,) = [row for row in (tmp_path / "costs").read_text().splitlines() if row.endswith("test_busy_child")]
    assert min(map(float, row.split("\t")[:2])) > 0.4
    assert "test_missing_kernel_feature" not in (tmp_path / "costs").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("is_cold", [False, True])
def test_load_decides_nothing_in_a_test_process(monkeypatch, is_cold):
    monkeypatch.delenv(COLD, raising=False)
    if is_cold:
        monkeypatch.setenv(COLD, "steady")
    lines = [f"from {steady.PRECAUTIONS} import Stakes, pays", "assert pays(Stakes(9, 0, None))"]
    lines.append("assert not pays(Stakes(0, 9, 9))")
    for module, names in steady.LIMITS.items():
        for name in names:
            assert getattr(importlib.import_module(module), name) <= steady.STRETCHED_S
            lines += [f"from {module} import {name}", f"assert {name} == {steady.STRETCHED_S}, '{module}.{name}'"]
    done = run_warm([sys.executable, "-c", "\n".join(lines)])
    assert done.returncode == 0, done.stderr


def test_a_message_must_mention_whole_terms_in_order_and_in_one_line():
    texts = ["rank 1 lost step 2.", "step 2, rank 1", "rank 1 step 20", "rank 1-3 step 2", "rank 1\nstep 2", None]
    assert [text for text in texts if text == Mentions("rank 1", "step 2")] == texts[:1]


FAILING = """
import gc, subprocess, time
from perdure.worker_runtime.agent.processes.reaper import children
from perdure.worker_runtime.agent.processes.tree import is_exiting

grandchildren = []

def start():
    process = subprocess.Popen("sleep 300 & echo $!; wait", shell=True, stdout=subprocess.PIPE)
    grandchildren.append(int(process.stdout.readline()))
    return process

def test_fails_in_a_block():
    with start():
        assert False

def test_fails_before_its_kill():
    process = start()
    assert False

def test_neighbour():
    gc.collect()
    assert children() == []
    while not all(map(is_exiting, grandchildren)):
        time.sleep(0.01)
"""


@pytest.mark.slow
def test_a_failed_test_neither_hangs_nor_leaves_its_processes_to_the_next(tmp_path):
    (tmp_path / "test_sample.py").write_text(FAILING)
    command = [sys.executable, "-m", "pytest", "-p", "perdure.tests.conftest", "-W", "error"]
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=200)
    assert "2 failed, 1 passed in" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("architecture", "compiler", "reason", "is_excused"),
    [
        ("aarch64", None, "need x86-64", True),
        ("x86_64", None, "need g\\+\\+ and make", False),
        ("x86_64", "/usr/bin/g++", "are not built", False),
    ],
)
def test_only_another_architecture_excuses_a_skipped_gpu_test(
    monkeypatch, tmp_path, architecture, compiler, reason, is_excused
):
    monkeypatch.setattr(stub, "BUILT", tmp_path)
    monkeypatch.setattr("platform.machine", lambda: architecture)
    monkeypatch.setattr("shutil.which", lambda name: compiler)
    with pytest.raises(pytest.skip.Exception, match=reason) as skip:
        machine_for(Mock(iter_markers=lambda name: [], config=Mock(getoption=lambda name: False)), tmp_path)
    assert bool(EXPECTED_SKIPS.search(skip.value.msg)) == is_excused


ROOT = Path(__file__).resolve().parents[1]
CUDA_INSTALLERS = ["tests/gpu/install.sh", "tests/stubcuda/install.sh"]
NEWEST_INSTALLER = "tests/gpu/newest/install.sh"
OTHER_PROGRAMS = ["bin/setup", "tests/integrations/install.sh", "tests/s3/install.sh", "build/cuda/bin/python"]
OTHER_PROGRAMS += ["tests/launchers/install.sh", ".venv/bin/python", ".venv/bin/ruff", ".venv/bin/pyright"]
OTHER_PROGRAMS += ["tests/oldest/install.sh", "tests/slurm/image/install.sh"]


class MockCheckout:
    """A copy of bin/test on a machine without a compiler. The programs that it starts only record their calls."""

    def __init__(self, directory):
        self.directory = directory
        for name in [*CUDA_INSTALLERS, NEWEST_INSTALLER, *OTHER_PROGRAMS]:
            self.mock(name)
        self.mock("tools/uname", "echo x86_64")
        self.mock("tools/id", "echo 0")
        self.mock("tools/apt-get", "exit 100")
        for name in ("bash", "sh", "env", "dirname", "sed", "nproc", "ln", "realpath", "cat", "grep"):
            (directory / "tools" / name).symlink_to(shutil.which(name))
        shutil.copy(ROOT / "bin/test", directory / "bin/test")

    def mock(self, name, then=""):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'#!/bin/sh\necho "{name} $*" >>"{self.directory}/calls"\n{then}\n')
        path.chmod(0o755)

    def add_compiler(self):
        self.mock("tools/g++")
        self.mock("tools/make")

    def run(self, *words, **env):
        env["PATH"] = str(self.directory / "tools")
        command = [self.directory / "bin/test", *words]
        return subprocess.run(command, env=env, cwd=self.directory, capture_output=True, text=True, timeout=120)

    def calls(self, start=""):
        path = self.directory / "calls"
        path.touch()
        return [line for line in path.read_text().splitlines() if line.startswith(start)]

    def cuda_installations(self):
        return [name for name in CUDA_INSTALLERS if self.calls(name)]


@pytest.fixture
def checkout(tmp_path):
    return MockCheckout(tmp_path)


@pytest.mark.parametrize(("architecture", "reason"), [("x86_64", "need g++ and make"), ("aarch64", "need x86-64")])
def test_the_cuda_build_is_not_downloaded_if_the_stub_cannot_be_built(checkout, architecture, reason):
    checkout.mock("tools/uname", f"echo {architecture}")
    done = checkout.run("-m", "cuda")
    assert done.returncode == 0, done.stderr
    assert reason in done.stderr
    assert checkout.cuda_installations() == checkout.calls("tools/apt-get") == []
    assert checkout.calls(".venv/bin/python -m pytest -m cuda")


@pytest.mark.parametrize("words", [(), ("--fast",), ("tests/protocol",)])
def test_the_everyday_commands_install_nothing_beyond_the_setup(checkout, words):
    checkout.add_compiler()
    assert checkout.run(*words).returncode == 0
    assert checkout.calls("tests/") == []
    assert checkout.calls(".venv/bin/python -m pytest")


@pytest.mark.parametrize("words", [(), ("--all",)])
@pytest.mark.parametrize(("program", "failure"), [("pyright", "exit 1"), ("python", '[ "$2" != pytest ]')])
def test_a_type_error_or_a_failed_test_fails_the_suite(checkout, words, program, failure):
    assert checkout.run(*words).returncode == 0
    checkout.mock(f".venv/bin/{program}", failure)
    assert checkout.run(*words).returncode == 1


def test_the_cuda_build_is_installed_for_selected_tests_that_need_it(checkout):
    checkout.add_compiler()
    assert checkout.run("tests/gpu").returncode == 0
    assert checkout.cuda_installations() == CUDA_INSTALLERS


def test_the_whole_suite_installs_a_missing_compiler(checkout):
    checkout.mock("tools/apt-get", "ln -sf sh tools/g++; ln -sf sh tools/make")
    checkout.mock("tools/chromium")
    assert checkout.run("--all").returncode == 0
    assert checkout.calls("tools/apt-get")[-1].endswith("g++ make")
    assert checkout.cuda_installations() == CUDA_INSTALLERS
    assert checkout.calls(NEWEST_INSTALLER)


INSTALLERS = {
    "oldest": "tests/oldest/install.sh",
    "newest": NEWEST_INSTALLER,
    "launchers": "tests/launchers/install.sh",
    "chromium": "tools/apt-get",
    "image": "tests/slurm/image/install.sh",
}


@pytest.mark.parametrize("environment", INSTALLATION_S)
def test_only_the_environments_of_the_selected_tests_are_installed(checkout, tmp_path, environment):
    cases = [Case(f"{name}::test", 1, 1, environments=frozenset({name})) for name in INSTALLATION_S]
    plan = Selection(cases, [environment], tmp_path).describe()
    (tmp_path / "build/test-plan.txt").write_text(plan)
    checkout.add_compiler()
    assert checkout.run("--plan").stdout == plan
    assert checkout.calls("tests/") == []

    done = checkout.run("--ci", "--strict-skips", SLURM_CONF="slurm.conf")
    assert done.returncode == 0, done.stderr
    assert [name for name, installer in INSTALLERS.items() if checkout.calls(installer)] == [environment]
    assert "--parts=core,changed,share" in checkout.calls(".venv/bin/python -m pytest --suite=all")[0]

    assert checkout.run("--all", SLURM_CONF="slurm.conf").returncode == 0
    assert all(map(checkout.calls, INSTALLERS.values()))


def test_a_failed_part_fails_the_run_and_ends_with_the_plan(checkout, tmp_path):
    (tmp_path / "build/test-plan.txt").write_text("plan\n")
    checkout.mock(".venv/bin/python", '[ "$3" != --suite=all ] || { echo failed; exit 1; }')
    done = checkout.run("--parts=2")
    assert done.returncode == 1
    assert done.stdout.split() == ["plan", "failed", "plan"]


def test_a_failed_installation_leaves_the_verdict_to_the_tests(checkout):
    checkout.add_compiler()
    checkout.mock("tests/gpu/install.sh", "exit 1")
    assert "the CUDA build of torch is not installed" in checkout.run("--all", "--strict-skips").stderr
    assert checkout.calls(".venv/bin/python -m pytest")[-1].endswith("--strict-skips")


def test_the_help_installs_nothing(checkout):
    done = checkout.run("--help")
    assert (done.returncode, checkout.calls()) == (0, [])
    assert "bin/test --gpus" in done.stdout


def test_the_help_of_the_stub_installs_nothing(tmp_path):
    (tmp_path / "bin").mkdir()
    stub = shutil.copy(ROOT / "bin/stub", tmp_path / "bin")  # this copy has no installers beside it
    done = subprocess.run([stub, "--help"], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert "bin/stub COMMAND" in done.stdout
