"""Keeps the load of the machine from deciding what a test job does.

perdure has short time limits that are not settings, and takes some decisions from measured times. A busy machine
stalls a healthy process for seconds, so the templates of warm starts (tests/warm.py) replace both for all their
processes. Unit tests check the real values. A script that may start cold calls `stretch_limits` itself, and the
harness gives cold jobs `rescue = on`.
"""

import importlib
import sys

STRETCHED_S = 10.0
UPDATES = "perdure.worker_runtime.rank.rescue.updates"

LIMITS = {
    "perdure.checkpoint_io.daemon.training": ("FINISH_S",),
    "perdure.checkpoint_io.saving.standby": ("ALLOCATION_S",),
    "perdure.controller.monitor": ("FLUSH_TIMEOUT_S",),
    "perdure.worker_runtime.agent.daemon_link": ("EXIT_WAIT_S", "FINISH_S"),
    "perdure.worker_runtime.agent.processes.fork_server": ("REPLY_S",),
    "perdure.worker_runtime.rank.rescue.boundary_cost": ("FREE_S",),
    UPDATES: ("LEAST_SHIELD_S",),
}
"""Module -> its limits that should expire only if something hangs.

No limit of the controller's core belongs here, because tests replay a job's journal with the real values. Nor
does one of a module that is started with `-m`, which executes the module again.
"""

PRECAUTIONS = "perdure.checkpoint_io.saving.precautions"
STANDBY_INTERVAL = "perdure.checkpoint_io.saving.standby_interval"


def stretch_limits():
    """Raise the limits of the modules that this process has imported, or will import as a trainer."""
    if "torch" in sys.modules:
        importlib.import_module(UPDATES)
    for module in LIMITS.keys() & sys.modules.keys():
        for name in LIMITS[module]:
            setattr(sys.modules[module], name, STRETCHED_S)


def stretch_wait_for_records():
    """Keep a slow fsync from making a resume unverified. Call this in a script whose test asserts a resume's result.

    This limit is not in `LIMITS`, because the tests of storage that hangs need it to expire.
    """
    importlib.import_module("perdure.worker_runtime.resume_check.records").WAIT_S = STRETCHED_S


def ignore_measured_times():
    """Decide as an idle machine does about brief evaluations and steps.

    Only a round's first evaluation of each kind gets a precaution. `standby_interval = auto` stages only step 1.
    """
    if standbys := sys.modules.get(STANDBY_INTERVAL):
        has_elapsed = standbys.Agreement.has_elapsed
        standbys.STALLS_REMEMBERED = 1
        standbys.Agreement.has_elapsed = lambda self, step, interval: (
            step == 1 if interval == "auto" else has_elapsed(self, step, interval)
        )
    if precautions := sys.modules.get(PRECAUTIONS):
        precautions.pays = lambda stakes: stakes.work_s is None and not stakes.is_in_every_step


if __name__ == "__main__":
    stretch_limits()
    ignore_measured_times()
