"""Keeps the load of the machine from deciding what a test job does.

perdure has short time limits that are not settings, and takes some decisions from measured times. A busy machine
stalls a healthy process for seconds, so the templates of warm starts (tests/warm.py) replace both for all their
processes. With `--cold`, `SteadyFinder` does the same at each module's import. Unit tests check the real values.

The script of a test that is marked `cold` calls `stretch_limits` itself, and the harness gives its job `rescue = on`.
"""

import importlib
import sys
from importlib.machinery import PathFinder, SourceFileLoader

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
MEASUREMENTS = "perdure.checkpoint_io.saving.measurements"
STANDBY = "perdure.checkpoint_io.saving.standby"
CHANGED_MODULES = {*LIMITS, PRECAUTIONS, STANDBY_INTERVAL, MEASUREMENTS}


def stretch_limits():
    """Raise the limits of the modules that this process has imported, or will import as a trainer."""
    if "torch" in sys.modules:
        importlib.import_module(UPDATES)
    for name in LIMITS.keys() & sys.modules.keys():
        _stretch_limits_of(sys.modules[name])


def _stretch_limits_of(module):
    for name in LIMITS.get(module.__name__, ()):
        setattr(module, name, STRETCHED_S)


def stretch_wait_for_records():
    """Keep a slow fsync from making a resume unverified. Call this in a script whose test asserts a resume's result.

    This limit is not in `LIMITS`, because the tests of storage that hangs need it to expire.
    """
    importlib.import_module("perdure.worker_runtime.resume_check.records").WAIT_S = STRETCHED_S


def _ignore_measured_times(module):
    """Decide as an idle machine does about brief evaluations and steps.

    Only a round's first evaluation of each kind gets a precaution. `standby_interval = auto` stages only step 1.
    """
    if module.__name__ == STANDBY_INTERVAL:
        has_elapsed = module.Agreement.has_elapsed
        module.Agreement.has_elapsed = lambda self, step, interval: (
            step == 1 if interval == "auto" else has_elapsed(self, step, interval)
        )
    if module.__name__ == MEASUREMENTS:
        _measure_one_standby(module)
    if module.__name__ == STANDBY:
        _state_no_automatic_interval(module.Standbys)
    if module.__name__ == PRECAUTIONS:
        module.pays = lambda stakes: stakes.work_s is None and not stakes.is_in_every_step


def _measure_one_standby(module):
    """Take the cost of standby checkpoints from the first one. The local tier still waits for its own measurement."""
    kinds = module.CopyKind
    module.LEAST_COPIES[kinds.STANDBY] = 1
    real_assumed_s = module.Measurements._assumed_s

    def assumed_s(self, kind):
        is_measured = len(self._copies[kinds.STANDBY]) == module.COPIES_REMEMBERED
        if kind is kinds.LOCAL and not (is_measured or self.is_inherited):
            return 0.0
        return real_assumed_s(self, kind)

    module.Measurements._assumed_s = assumed_s


def _state_no_automatic_interval(standbys_class):
    """Keep the stated risk true, although the interval of `auto` never elapses. The local tier's wish still counts."""
    from msgspec.structs import replace

    from perdure.checkpoint_io.saving.standby_policy import AUTO

    real_outlook = standbys_class.outlook.fget

    def outlook(self):
        real = real_outlook(self)
        if not real.steps or self._interval != AUTO or self._agreement is None:
            return real
        if self._agreement.has_elapsed.__globals__ is not globals():  # the test has chosen its own interval
            return real
        return replace(real, steps=self._agreement.maxima.local_steps or max(real.steps, 10_000))

    standbys_class.outlook = property(outlook)


class SteadyFinder:
    """A `sys.meta_path` finder that changes each module when it is imported, and imports none itself."""

    def find_spec(self, name, path=None, target=None):
        if name not in CHANGED_MODULES:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None:
            spec.loader = _SteadyLoader(name, spec.origin)
        return spec


class _SteadyLoader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        _stretch_limits_of(module)
        _ignore_measured_times(module)


if __name__ == "__main__":
    stretch_limits()
    for name in CHANGED_MODULES & sys.modules.keys():
        _ignore_measured_times(sys.modules[name])
