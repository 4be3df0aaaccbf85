"""Keeps the table of `launches.py` in the run directory, where all tasks of all steps update it at once.

Each version of the table is a file `launches/N.json`. A process changes the table by creating the next file, and
decides again if another process has created it first. All tasks of a step therefore reach the same result, without a
leader and without file locks.

`launch_liveness.py` shows whether a launch that has no exit status was killed.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...controller.journal.format import JournalError
from ...controller.journal.journal import read_header
from ...controller.journal.run_directory import create_run_directory
from ...protocol.exit_codes import ExitCode
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.limited_reads import read_limited
from ...protocol.host.lookup import refresh_lookup
from ...protocol.run_files.verdict import JobEnd
from ...protocol.run_files.versions import decode_versioned
from .launch_liveness import LaunchLiveness
from .launches import Launch, LaunchTable, Sibling, begin_launch, choose_sibling, is_requeue_of

VERSIONS_KEPT = 256
"""Old versions stay for a while, so that a slow process cannot create one of them again."""
CONTROLLER_KEY = "controller"
REGISTRY_ERRORS = (OSError, msgspec.MsgspecError)


def sibling_name(name: str, index: int) -> str:
    """Return the job ID or directory name of a sibling, given that of sibling 0."""
    return f"{name}.job{index + 1}" if index else name


class LaunchRegistry:
    """The launches that have derived one run directory. All methods block, and raise one of REGISTRY_ERRORS."""

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.path = run_dir / "launches"
        self._liveness = LaunchLiveness(self.path)

    def directory_of(self, index: int) -> Path:
        return Path(sibling_name(str(self.run_dir), index))

    def enter(self, launch: Launch) -> tuple[int, Sibling]:
        """Register this agent, and return its sibling with the index. Raises DirectoryTaken, RunDirectoryError."""
        self._lock(launch.key)
        while True:
            number, table = self._read()
            table = replace(table, controller_waits=table.controller_waits and self._has_controller())
            current = [
                index for index, sibling in enumerate(table.siblings) if not is_requeue_of(launch, sibling.launch)
            ]
            own = [index for index in current if table.siblings[index].launch.key == launch.key]
            running = self._running(table, own) or self._running(table, current)
            index = choose_sibling(table, running, launch)
            if index in running:
                joined = table.siblings[index].launch
                self._liveness.lock(joined.key)
                self._liveness.keep_beating(joined.key, joined.agents)
                return index, table.siblings[index]
            end = self._read_end(index)
            former_keys = {sibling.launch.key for sibling in table.siblings[index : index + 1]} - {launch.key}
            table = begin_launch(table, index, launch, end.ended if end else 0.0, 0 if end else self._attempt(index))
            self._liveness.begin(launch.key)
            if self._write(number + 1, table):
                self._liveness.keep_beating(launch.key)  # at the full rate, because the other agents may start late
                for key in former_keys:
                    self._liveness.forget(key)
                return index, table.siblings[index]

    def announce_controller(self, launch: Launch, window_s: float) -> Sibling | None:
        """Record that the user has started a controller for sibling 0. Raises RunDirectoryError.

        Args:
            launch: The controller's allocation, start time and --agents.
            window_s: How long after its agents a controller may start.

        Returns:
            The sibling, if its agents came first and so may have started a controller. It is closed if they are gone.
        """
        self._lock(CONTROLLER_KEY)
        self._liveness.begin(CONTROLLER_KEY)
        self._liveness.keep_beating(CONTROLLER_KEY)
        while True:
            number, table = self._read()
            late = None
            is_running = False
            if table.siblings:
                first = table.siblings[0]
                is_current = not is_requeue_of(launch, first.launch)
                is_running = is_current and 0 in self._running(table, [0])
                is_own = is_current and launch.allocation in ("", first.launch.allocation)
                is_late = is_own and not first.is_external and launch.began - first.launch.began < window_s
                if is_running and not is_late:
                    return None
                first = replace(first, is_external=True, is_closed=not is_running)
                table = table.with_sibling(0, first)
                late = first if is_late else None
            if self._write(
                number + 1, replace(table, controller_waits=not is_running, controller_agents=launch.agents)
            ):
                return late

    def table(self) -> LaunchTable:
        return self._read()[1]

    def end_of(self, index: int, sibling: Sibling) -> JobEnd | None:
        """Return the exit status that the sibling's last launch has ended with, if any."""
        end = self._read_end(index)
        return end if end is not None and end.ended != sibling.former_end else None

    def running_beside(self, index: int) -> list[str]:
        """Return the keys of the other running launches in the allocation of the sibling `index`.

        A job with its own --job or --run-dir has its own table, which is found if the run directories have one parent.
        """
        if index >= len(siblings := self.table().siblings):
            return []
        own = siblings[index].launch
        found = self._running_with(own)
        for path in () if found else self.run_dir.parent.glob(f"*/{self.path.name}"):
            with suppress(*REGISTRY_ERRORS):  # for example another user's job
                found += LaunchRegistry(path.parent)._running_with(own)
        return found

    def _running_with(self, own: Launch) -> list[str]:
        table = self.table()
        others = [
            index
            for index, sibling in enumerate(table.siblings)
            if (sibling.launch.allocation, sibling.launch.restarts) == (own.allocation, own.restarts)
            and sibling.launch.key != own.key
        ]
        return [table.siblings[index].launch.key for index in self._running(table, others)]

    def abandoned_launch(self, index: int) -> Launch | None:
        """Return the last launch of the sibling `index` if all its agents are gone."""
        launches = [each.launch for each in self.table().siblings[index : index + 1]]
        return launches[0] if launches and not self._liveness.alive([launches[0].key]) else None

    def close(self) -> None:
        """Withdraw this process from its launches, as its exit does."""
        self._liveness.close()

    def _running(self, table: LaunchTable, indices: list[int]) -> list[int]:
        """Return those of the siblings `indices` whose last launch is still running."""
        unfinished: dict[int, str] = {}
        for index in indices:
            sibling = table.siblings[index]
            if not sibling.is_closed and self.end_of(index, sibling) is None:
                unfinished[index] = sibling.launch.key
        alive = self._liveness.alive(unfinished.values())
        return [index for index, key in unfinished.items() if key in alive]

    def _has_controller(self) -> bool:
        """Whether the user's controller is alive or has refused its settings. No agent may replace it then."""
        if self._liveness.alive([CONTROLLER_KEY]):
            return True
        end = self._read_end(0)
        return end is not None and end.code == ExitCode.USAGE

    def _read_end(self, index: int) -> JobEnd | None:
        path = self.directory_of(index) / "verdict.json"
        refresh_lookup(path)
        with suppress(*REGISTRY_ERRORS):  # the controller reports what is wrong with the file
            return JobEnd.read(path)
        return None

    def _attempt(self, index: int) -> int:
        with suppress(JournalError):
            return read_header(self.directory_of(index) / "journal").attempt
        return 0

    def _read(self) -> tuple[int, LaunchTable]:
        names = (re.fullmatch(r"(\d+)\.json", name) for name in os.listdir(self.path))
        number = max((int(found[1]) for found in names if found), default=0)
        path = self.path / f"{number}.json"
        return number, decode_versioned(read_limited(path), LaunchTable, path) if number else LaunchTable()

    def _write(self, number: int, table: LaunchTable) -> bool:
        """Create version `number` of the table. Return False if another process was first."""
        try:
            write_atomic(self.path / f"{number}.json", msgspec.json.encode(table), 0o600, replace=False)
        except FileExistsError:
            return False
        remove_file(self.path / f"{number - VERSIONS_KEPT}.json")
        return True

    def _lock(self, key: str) -> None:
        create_run_directory(self.run_dir)
        self.path.mkdir(0o755, exist_ok=True)
        self._liveness.lock(key)


def sibling_directories(run_dir: Path) -> list[Path]:
    """Return `run_dir`, followed by the run directories of the jobs that overlapped with its job."""
    registry = LaunchRegistry(run_dir)
    with suppress(*REGISTRY_ERRORS):
        return [run_dir, *map(registry.directory_of, range(1, len(registry.table().siblings)))]
    return [run_dir]


def abandoned_launch_of(run_dir: Path) -> Launch | None:
    """Return the Slurm launch that last used `run_dir` if all its agents are gone."""
    found = re.fullmatch(r"(.+)\.job([1-9]\d{0,8})", run_dir.name)
    is_sibling = found is not None and not os.path.exists(run_dir / "launches")
    first, index = (run_dir.with_name(found[1]), int(found[2]) - 1) if found and is_sibling else (run_dir, 0)
    with suppress(*REGISTRY_ERRORS):
        return LaunchRegistry(first).abandoned_launch(index)
    return None


def resolve_element(run_dir: Path) -> Path:
    """Return an array element's run directory if `run_dir` is missing and named `ARRAYID_INDEX`, or else `run_dir`."""
    if re.fullmatch(r"\d+_\d+", run_dir.name) and not os.path.exists(run_dir):
        for path in run_dir.parent.glob("*/launches"):
            with suppress(*REGISTRY_ERRORS):  # for example another user's job
                if any(each.launch.element == run_dir.name for each in LaunchRegistry(path.parent).table().siblings):
                    return path.parent
    return run_dir
