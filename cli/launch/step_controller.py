"""Settles who leads a Slurm step's job: the controller that the first task starts, or the user's own.

A task cannot know for certain whether the user will run `perdure controller`. The user's controller always wins,
because a batch script forwards signals to it, exits with its code, and may have given the settings only to it.

1. If the user's controller has announced itself in the launch table, the step starts none.
2. If the batch script mentions `perdure controller`, the step's controller first waits for that announcement.
3. If the announcement comes later, within `controller_timeout`, the step's controller exits. With equal settings the
   user's controller continues from the journal. Otherwise it begins a new attempt, which the agents join.
"""

import os
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ...controller.journal.leadership import live_leader
from ...controller.journal.lease import Lease, LeaseHeld
from ...controller.journal.run_directory import RunDirectory, scheduled_attempt
from ...launchers.slurm_site import read_batch_script
from ...protocol.exit_codes import ExitCode
from ...protocol.host.background import start_thread
from ...protocol.run_files.verdict import YIELDED, JobEnd
from ...protocol.settings import Settings
from ..printing import print_note
from .launch_registry import REGISTRY_ERRORS, LaunchRegistry
from .launches import Launch, Sibling
from .slurm_step import digest

HOLDER = "step controller"
"""The beginning of `LeaseHolder.who` for a controller that the first task of a step has started."""
POLL_S = 0.25
SCRIPT_WAIT_S = 120.0
"""The longest wait for a controller that the batch script mentions. It may be meant for another step."""
NEXT_LAUNCH_S = 15.0
"""How long a controller that starts after its job has ended waits for the agents of another launch."""

_MENTION = re.compile(r"^[^#\n]*perdure\S*[ \t]+controller\b", re.MULTILINE | re.IGNORECASE)


class StepController:
    """The side of the controller that the step's first task has started."""

    def __init__(self, first_run_dir: str, index: str) -> None:
        self._registry = LaunchRegistry(Path(first_run_dir))
        self._index = int(index)

    def yield_when_asked(self, window_s: float) -> None:
        """End this process as soon as the user's controller announces itself. The journal survives any exit."""

        def watch() -> None:
            deadline = time.monotonic() + 2 * window_s  # allows for differences between clocks
            while time.monotonic() < deadline:
                if (sibling := self._sibling()) is not None and sibling.is_external:
                    os._exit(YIELDED)
                time.sleep(POLL_S)

        if self._index == 0:
            start_thread("perdure-yield", watch)

    def await_lease(self, directory: RunDirectory, job: str, timeout_s: float) -> Lease | int:
        """Return the lease, or YIELDED if another controller leads the launch. Raises LeaseHeld at the timeout."""
        began = time.monotonic()
        wait_s = 0.0
        if self._index == 0 and _MENTION.search(read_batch_script(os.environ["SLURM_JOB_ID"])):
            wait_s = min(SCRIPT_WAIT_S, timeout_s / 2)
            print_note(
                "controller",
                f"waiting up to {wait_s:g} s for the controller of the batch script, before this step runs its own",
            )
        while not live_leader(directory.path, scheduled_attempt(os.environ.get)) and self._is_needed():
            try:
                if time.monotonic() >= began + wait_s:
                    return _acquire_unless_led(directory, job)
            except LeaseHeld:  # the previous launch's controller is exiting
                if time.monotonic() >= began + timeout_s:
                    raise
            time.sleep(POLL_S)
        return YIELDED

    def _is_needed(self) -> bool:
        sibling = self._sibling()
        return sibling is None or not (sibling.is_external or self._registry.end_of(self._index, sibling))

    def _sibling(self) -> Sibling | None:
        with suppress(IndexError, *REGISTRY_ERRORS):
            return self._registry.table().siblings[self._index]
        return None


def _acquire_unless_led(directory: RunDirectory, job: str) -> Lease | int:
    """Return the lease, or YIELDED if a leader has appeared that no lock excludes. Raises LeaseHeld."""
    lease = Lease.acquire(directory.lock, f"{HOLDER} of job {job}")
    if live_leader(directory.path, scheduled_attempt(os.environ.get), now=lease.file_time):
        lease.release()
        return YIELDED
    return lease


class UserController:
    """The side of the controller that the user has started. Creating it makes the announcement."""

    def __init__(self, run_dir: Path, environ: Mapping[str, str], agents: int, settings: Settings) -> None:
        self._registry = LaunchRegistry(run_dir)
        self._earlier: Sibling | None = None
        allocation = environ.get("SLURM_JOB_ID", "")
        launch = Launch("", allocation, scheduled_attempt(environ.get) - 1, agents, began=time.time())
        with suppress(*REGISTRY_ERRORS):  # a running job must get a controller even if the disk is full
            if allocation or self._registry.path.exists():
                self._earlier = self._registry.announce_controller(launch, settings.controller_timeout)
        self.is_late = self._earlier is not None and not self._earlier.is_closed
        """Whether the agents are already running, perhaps with a controller of their own."""
        self._has_same_settings = self._earlier is not None and self._earlier.launch.settings == digest(settings)

    def launch_end(self) -> JobEnd | None:
        """Return the exit status of the launch that came before this controller, if it had the same settings."""
        return self._registry.end_of(0, self._earlier) if self._earlier and self._has_same_settings else None

    def missed_end(self) -> JobEnd | None:
        """Return the exit status of this controller's job, if that has already run to its end without it."""
        if self._earlier is None or self.is_late:
            return None
        end = self.launch_end()
        deadline = time.monotonic() + NEXT_LAUNCH_S
        while end is not None and self._registry.table().controller_waits:
            if time.monotonic() >= deadline:
                print_note(
                    "controller",
                    f"{self._earlier.launch.key} has already run this job, which ended with code {end.code}",
                )
                return end
            time.sleep(POLL_S)
        return None

    def restart_if_needed(self, directory: RunDirectory) -> None:
        """End an attempt that the step's controller began with other settings. The caller holds the lease."""
        if self._earlier is None or not self.is_late or self._has_same_settings or not directory.is_unfinished:
            return
        attempt = directory.unfinished_attempt()
        if attempt >= scheduled_attempt(os.environ.get) and attempt != self._earlier.abandoned_attempt:
            reason = "`perdure controller` started after the agents, with other settings, and has begun a new attempt"
            print_note(
                "controller", f"{reason}; pass --external-controller to `perdure run`, so that the agents wait for it"
            )
            directory.rotate_finished(JobEnd(ExitCode.REQUEUE, reason, reason, time.time(), agents_rejoin=True))
