"""Skips what this machine cannot run, with the reason; a test that needs something says so with a marker."""

import gc
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# torch asks the name server for the name of 127.0.0.1 whenever it connects to a store, and waits 5 s for an answer that
# was lost. Over TCP none is lost, and where there is no answer that is known at once.
os.environ.setdefault("RES_OPTIONS", "use-vc")

# Of what is imported and collected nothing is garbage, and torch alone is a million objects: to look for garbage among
# them took a third of the time before the first test, and more later.
gc.set_threshold(100_000, 10, 10)


def pytest_collection_finish() -> None:
    gc.freeze()


def pytest_configure(config: pytest.Config) -> None:
    """What the tests start has a temporary folder of its own, since processes that are killed leave things there."""
    if config.getoption("--cold"):
        os.environ["TESTS_START_COLD"] = "1"
    if not hasattr(config, "workerinput"):  # workers inherit it
        tempfile.gettempdir()  # this process keeps to the usual one: people look into tmp_path
        os.environ["TMPDIR"] = folder = tempfile.mkdtemp(prefix="perdure-")
        config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))


# A busy machine makes examples slow, which says nothing about the code.
settings.register_profile("perdure", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("perdure")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite-docs", action="store_true", help="write what docs/ has of the code's declarations anew")
    parser.addoption("--cold", action="store_true", help="every trainer imports torch itself: see tests/warm.py")


def take_signals_as_a_terminal_would() -> None:
    """What the tests start must not inherit that signals are ignored or blocked, as under nohup or behind `&`.

    A handler is not inherited through exec, unlike SIG_IGN: this process goes on ignoring what it was told to ignore.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


take_signals_as_a_terminal_would()


@pytest.fixture
def memory() -> Iterator[Path]:
    """A folder in memory: on a busy disk an fsync may take seconds."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


def missing() -> dict[str, str]:
    """Marker -> why its tests cannot run here."""
    reasons: dict[str, str] = {}
    if not os.environ.get("SLURM_CONF"):
        reasons["slurm"] = "no Slurm cluster: SLURM_CONF is not set"
    if os.geteuid() != 0:
        reasons["netns"] = "network namespaces need root"
    elif not shutil.which("ip"):
        reasons["netns"] = "network namespaces need the ip command (iproute2)"
    return reasons


OF_FOLDER = {"faults": "fault", "slurm": "slurm"}
"""Markers that all tests in a folder have."""

ONE_AT_A_TIME = ("netns", "slurm")
"""Markers of tests that share something of this machine: its addresses, the nodes of its cluster."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    # These bear no other children, so they come before the templates of tests/warm.py are started.
    items.sort(key=lambda item: not item.nodeid.startswith("tests/worker_runtime/agent/"))
    for item in items:
        if marker := OF_FOLDER.get(item.path.parent.name):
            item.add_marker(marker)
    for marker, reason in missing().items():
        for item in items:
            if item.get_closest_marker(marker):
                item.add_marker(pytest.mark.skip(reason=reason))
    for marker in ONE_AT_A_TIME:
        for item in items:
            if item.get_closest_marker(marker):
                item.add_marker(pytest.mark.xdist_group(marker))
