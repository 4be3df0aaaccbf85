"""Keeps a failed test from hanging, and its processes from failing the tests after it.

A test that fails has usually not reached the line that ends its processes. `with Popen(...)` would then wait for them
forever, and later tests would find children that they have not started.
"""

import gc
import subprocess
from contextlib import suppress

import pytest

from perdure.worker_runtime.agent.processes.reaper import children
from perdure.worker_runtime.agent.processes.tree import descendants, kill_all, list_processes

from .warm import TemplateProcess

EXIT_S = 60.0


def kill_with_descendants(process: subprocess.Popen) -> None:
    def find():
        table = list_processes()
        return [table[pid] for pid in {process.pid, *descendants(table, process.pid)} if pid in table]

    if process.poll() is None:  # the pid of a reaped process may belong to another one
        kill_all(find)
        process.wait(EXIT_S)


class Strays:
    """A plugin that kills the processes of a failed test. Those of fixtures and the templates of warm starts stay."""

    def __init__(self) -> None:
        self._strays: set[int] = set()

    def pytest_configure(self, config: pytest.Config) -> None:
        wait_at_exit = subprocess.Popen.__exit__

        def kill_on_error(process, kind, error, traceback):
            if kind is not None:
                kill_with_descendants(process)
            return wait_at_exit(process, kind, error, traceback)

        patch = pytest.MonkeyPatch()
        patch.setattr(subprocess.Popen, "__exit__", kill_on_error)
        config.add_cleanup(patch.undo)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self):
        earlier = set(children())
        try:
            return (yield)
        except BaseException:
            self._strays = set(children()) - earlier
            raise

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self):
        try:
            return (yield)  # fixtures first end what they know of
        finally:
            if self._strays:
                self._kill_strays()

    def _kill_strays(self) -> None:
        # Go through the `Popen` objects, because one that has not seen its process end warns in some later test.
        processes = [each for each in gc.get_objects() if issubclass(type(each), subprocess.Popen)]
        for process in processes:
            if getattr(process, "pid", None) in self._strays and not isinstance(process, TemplateProcess):
                with suppress(BrokenPipeError), process:  # closes the pipes
                    kill_with_descendants(process)
        self._strays = set()
