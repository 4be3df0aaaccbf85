"""Shared pytest setup. Tests declare their requirements with markers and are skipped if these are not met."""

import gc
import os
import shutil
import signal
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from .costs import Costs
from .cpu_sharing import ALONE, CpuSharing, runs_alone
from .faults.conftest import launch, pytest_runtest_makereport  # noqa: F401
from .faults.shared_mount import shared_mount  # noqa: F401
from .gpu.fixtures import each_allocator, gpus, launch_on_gpus, older_torch, run_on_gpus  # noqa: F401
from .gpu.machines import uses_newest
from .gpu.report import GpuReport
from .launchers.other_tools import run_with_launcher  # noqa: F401
from .leftovers import orphaned_files, remove_new_orphans
from .lines.recorder import LineRecorder, start_recording
from .lost_work import no_work_is_lost  # noqa: F401
from .s3.fixtures import s3, s3_server  # noqa: F401
from .shares.selection import Selection, cases_of
from .slurm.crashes import ClusterCrashes
from .slurm.harness import wait_for_ending_jobs
from .strays import Strays
from .suites import SUITES, StrictSkips, belongs_to, markers_of, worker_group
from .switched_off import no_part_is_switched_off  # noqa: F401

# On each connection to a store, torch does a reverse lookup of 127.0.0.1 and waits 5 s if the UDP reply is lost. DNS
# over TCP loses no replies and fails at once if there is no server.
os.environ.setdefault("RES_OPTIONS", "use-vc")

# Imports and collection create no garbage, and torch alone has a million objects. With the default threshold, garbage
# collection took a third of the time before the first test.
gc.set_threshold(100_000, 10, 10)
# A forked DataLoader worker must not collect the garbage of earlier tests: native objects whose threads it lacks, such
# as stores and process groups, can crash it.
os.register_at_fork(after_in_child=gc.freeze)


def pytest_collection_finish() -> None:
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _freeze_imports() -> Iterator[None]:
    """Exclude the frameworks that tests import from later collections, each of which would take over a second."""
    yield
    gc.collect()
    gc.freeze()


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins. Child processes get a private temporary directory, because killed ones leave files."""
    if config.getoption("--parts") and config.getoption("file_or_dir"):
        raise pytest.UsageError("--parts divides the whole suite, so it takes no paths. To run fewer tests, use -k")
    config.addinivalue_line("markers", "newest: on the stub drivers, its jobs use the newest release of torch")
    config.addinivalue_line("markers", "distinct_gpus: its processes cannot share one GPU")
    config.addinivalue_line("markers", "whole_gpu: measures or fills a GPU's memory, so it runs alone on real GPUs")
    config.addinivalue_line("markers", "loses_work(*reasons): expects a job to lose more than its stated risk")
    config.addinivalue_line("markers", "switches_off: expects an optional part to fail, which fails any other test")
    config.option.loadscopereorder = False  # xdist keeps the order of `order_for_workers`
    config.pluginmanager.register(Strays())
    if config.getoption("--strict-skips"):
        config.pluginmanager.register(StrictSkips())
    if costs := config.getoption("--costs"):
        config.pluginmanager.register(Costs(Path(costs).resolve(), is_main=not hasattr(config, "workerinput")))
    if lines := config.getoption("--lines"):
        if hasattr(config, "workerinput"):
            config.pluginmanager.register(LineRecorder(Path(lines).resolve()))
        else:
            start_recording(config, Path(lines).resolve())
    if config.getoption("--real-gpus") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(GpuReport(config.getoption("--gpu-results")))
    if slurm_conf := os.environ.get("SLURM_CONF"):
        config.pluginmanager.register(ClusterCrashes(Path(slurm_conf)))
    if config.getoption("--cold"):
        os.environ["TESTS_START_COLD"] = "steady"
    if hasattr(config, "workerinput"):  # workers inherit the directory
        config.pluginmanager.register(CpuSharing(Path(os.environ["TMPDIR"], "running-tests")))
    else:
        tempfile.gettempdir()  # cache the default, so that tmp_path stays where developers look for it
        os.environ["TMPDIR"] = folder = tempfile.mkdtemp(prefix="perdure-")
        config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))
        earlier = orphaned_files()
        config.add_cleanup(lambda: remove_new_orphans(earlier))


# Slow examples indicate a busy machine, not a defect.
settings.register_profile(
    "perdure", derandomize="CI" in os.environ, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("perdure")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite-docs", action="store_true", help="regenerate the generated parts of docs/")
    parser.addoption("--rewrite-hashes", action="store_true", help="store the hashes of the installed Megatron")
    parser.addoption("--cold", action="store_true", help="every trainer imports torch itself: see tests/warm.py")
    parser.addoption("--suite", choices=SUITES, default="all", help="the tests to run: see tests/suites.py")
    parser.addoption("--parts", metavar="LIST", help="run only these parts, such as core,2: see tests/shares")
    parser.addoption("--write-plan", metavar="FILE", help="write the estimated times of --parts to this file")
    parser.addoption("--strict-skips", action="store_true", help="fail a test that is skipped unexpectedly")
    parser.addoption("--real-gpus", action="store_true", help="run the GPU tests without the stub drivers")
    parser.addoption("--gpu-results", metavar="FILE", type=Path, help="append each outcome of --real-gpus to this file")
    parser.addoption("--newest-torch", action="store_true", help="run all GPU tests as if they were marked newest")
    parser.addoption("--costs", metavar="FILE", help="write each test's CPU and wall time to this file")
    parser.addoption("--lines", metavar="DIRECTORY", help="record the lines that each test reaches: see tests/lines")


def take_signals_as_a_terminal_would() -> None:
    """Keep child processes from inheriting ignored or blocked signals, as under nohup or in a background job.

    Unlike SIG_IGN, a handler does not survive exec. An empty handler therefore ignores the signal in this process only.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


take_signals_as_a_terminal_would()


@pytest.fixture
def memory() -> Iterator[Path]:
    """Yield a directory in /dev/shm, because an fsync on a busy disk can take seconds."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture(autouse=True)
def slurm_nodes_are_free(request: pytest.FixtureRequest) -> None:
    """Slurm's tests name the nodes of their jobs, so no job of an earlier test may still hold one."""
    if request.node.get_closest_marker("slurm"):
        wait_for_ending_jobs()


def missing() -> dict[str, str]:
    """Map each marker whose tests cannot run on this machine to the reason."""
    reasons: dict[str, str] = {}
    if not os.environ.get("SLURM_CONF"):
        reasons["slurm"] = "no Slurm cluster: SLURM_CONF is not set"
    if os.geteuid() != 0:
        reasons["netns"] = "network namespaces need root"
    elif not shutil.which("ip"):
        reasons["netns"] = "network namespaces need the ip command (iproute2)"
    return reasons


OF_FOLDER = {"faults": "fault", "slurm": "slurm"}
"""Directory name -> the marker that all its tests get."""

OF_FIXTURE = {"s3": ("netns",), "gpus": ("cuda", "slow")}
"""Fixture name -> the markers that all its users get."""

ONE_AT_A_TIME = ("netns", "slurm")
"""Markers of tests that run serially because they share network addresses or Slurm nodes."""

WAITING = Path(__file__).with_name("faults") / "detection"
"""Its tests mostly wait for a timeout. They run serially beside other tests, because together they leave cores idle."""


def add_implied_markers(item: pytest.Item) -> None:
    for folder, marker in OF_FOLDER.items():
        if item.path.is_relative_to(Path(__file__).with_name(folder)):
            item.add_marker(marker)
    parameters = getattr(getattr(item, "callspec", None), "params", {})  # pytest lists these among the fixtures
    for fixture in set(item.fixturenames) - set(parameters):
        for marker in OF_FIXTURE.get(fixture, ()):
            item.add_marker(marker)


def assign_worker_group(item: pytest.Item) -> None:
    if item.get_closest_marker("whole_gpu") and item.config.getoption("--real-gpus"):
        item.add_marker(ALONE)
    if runs_alone(item):
        item.add_marker(pytest.mark.xdist_group(ALONE))
        return
    for marker in ONE_AT_A_TIME:
        if item.get_closest_marker(marker):
            item.add_marker(pytest.mark.xdist_group(marker))
    if item.get_closest_marker("xdist_group") or item.config.getoption("--real-gpus"):
        return
    if item.get_closest_marker("cuda"):
        # Each worker builds its own templates, and those of the CUDA build are the most expensive.
        item.add_marker(pytest.mark.xdist_group("cuda-newest" if uses_newest(item) else "cuda"))
    elif item.path.is_relative_to(WAITING):
        item.add_marker(pytest.mark.xdist_group("waiting"))


def order_for_workers(items: list[pytest.Item]) -> None:
    """Begin with Slurm's tests, which are the longest series, and with the other large groups.

    The tests that run alone come last, when they need not wait for a long test of another worker.
    """
    sizes = Counter(group for group in map(worker_group, items) if group)

    def position(item: pytest.Item) -> tuple[bool, bool, int]:
        group = worker_group(item)
        return ALONE in group, "slurm" not in group, -sizes[group]

    items.sort(key=position)


def keep_only(config: pytest.Config, items: list[pytest.Item], names: set[str]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in names])
    items[:] = [item for item in items if item.nodeid in names]


def select_suite(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite = config.getoption("--suite")
    keep_only(config, items, {item.nodeid for item in items if belongs_to(suite, markers_of(item))})


def select_parts(config: pytest.Config, items: list[pytest.Item]) -> None:
    selection = Selection(cases_of(items), config.getoption("--parts").split(","), config.rootpath)
    keep_only(config, items, {case.name for case in selection.cases()})
    if path := config.getoption("--write-plan"):
        Path(path).write_text(selection.describe())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # The agent tests tolerate no other child processes, so they run before tests/warm.py starts its templates.
    items.sort(key=lambda item: not item.nodeid.startswith("tests/worker_runtime/agent/"))
    for item in items:
        add_implied_markers(item)
    select_suite(config, items)
    for marker, reason in missing().items():
        for item in items:
            if item.get_closest_marker(marker):
                item.add_marker(pytest.mark.skip(reason=reason))
    for item in items:
        assign_worker_group(item)
    if config.getoption("--parts") is not None:
        select_parts(config, items)
    if hasattr(config, "workerinput"):
        order_for_workers(items)
