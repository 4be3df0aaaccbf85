"""Runs one warm-up in the main thread: confines the process, calls the training function, and cleans up.

The function gets a `Round` that is connected to nothing, as without `perdure run`, and that has no checkpoint. It is
interrupted after the first step of a torch optimizer, or else at its second ping.
"""

import os
import shutil
import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from importlib import import_module
from inspect import currentframe
from time import monotonic, sleep
from typing import Any
from urllib.parse import quote

import msgspec

from ....protocol.config.knobs import limits_of
from ....protocol.exit_codes import ExitCode
from ....protocol.host.text import USER_TEXT_LIMIT, shortened
from ....protocol.host.versions import numbers
from ....protocol.log_events.processes import WarmUpEvent
from ....protocol.messages.agent_rank import Enter, WarmUpEnded
from ....protocol.names import NO_ROUND
from ....protocol.patching.patches import ignored
from ....protocol.warm_up import WARMING_UP
from ...collectives.backends import C10D
from ...collectives.devices import devices_with_context, has_memory_statistics, used_devices, uses_cuda
from ...collectives.fitness import find_damage
from ...collectives.gpu_memory import GpuMemory, drop_unwaited_collectives
from ...collectives.teardown import collect_garbage, destroy_groups, run_finalize
from ...shared.beat_page import PAGE_BYTES
from ...shared.environment_rules import add_missing
from ...shared.torchrun_variables import SPARE, round_variables
from ..checkpoints import Checkpoints
from ..failure import forget
from ..interrupt import FunctionCall, NoAbort, RoundInterrupted
from ..leftover_groups import LeftoverGroups
from ..process_hooks import registered_resets, set_current_round
from ..results import Results
from ..round import Round, end_round, scope_of
from ..round_run import RankRuntime
from ..setup_changes.watch import OPTIMIZERS
from .confinement import Confinement, refuse
from .files import ShadowFiles, find_shared_file, silence_output
from .outputs import refuse_outputs
from .process_state import Workers, preserve_process, watch_imports
from .variables import CannotRollBack, Variables

OPTIONAL_INTERNALS = ("_accelerator_setDeviceIndex", "_cuda_setDevice", "_lazy_call", "_lazy_init")

KILL_LIMIT_S = 60.0
"""How long a process whose warm-up has failed waits for the agent to kill it."""
COMPLETE = "the warm-up is complete"
LIMITS_WITHOUT_CONTEXT = (2, 13)
"""From this version on, torch is known to limit the memory of a GPU without creating a context there."""
OTHER_GPU = "use a GPU that a rank may be using"


class WarmUp:
    """One warm-up. `enter` has the pretended rank, and `inputs` is the training function with its arguments."""

    def __init__(self, enter: Enter, runtime: RankRuntime, inputs: partial[Any]) -> None:
        self._enter = enter
        self._runtime = runtime
        self._inputs = inputs
        self._call = FunctionCall(enter.round, NoAbort(), runtime.link.wake)
        name = f"warm-up-{quote(os.environ['PERDURE_SLOT'], safe='')}"
        self._confinement = Confinement(os.path.abspath(os.path.join(os.environ["PERDURE_RUN_DIR"], name)))
        self._checkpoints = Checkpoints(ignored, ignored)
        self._variables: Variables | None = None
        """None until the function is called."""
        self._is_complete = False
        self._pings = 0
        self._rank_readers: list[str] = []

    def run(self, function: Callable[[Round], Any]) -> WarmUpEvent:
        """Warm up, and return the line for the log. Does not return if the process is no longer fit for a rank."""
        runtime = self._runtime
        began = monotonic()
        runtime.link.interrupter.ensure()
        runtime.link.interrupter.begin(self._call)
        runtime.poll_warm_up = self._poll
        try:
            self._warm_up(function)
            self._confinement.close()  # a process that has failed stays confined, because its threads may still run
        except BaseException as error:
            if os.getpid() != runtime.pid or isinstance(error, KeyboardInterrupt):
                raise
            return self._give_up(error)
        finally:
            runtime.poll_warm_up = None
        shutil.rmtree(self._confinement.scratch, ignore_errors=True)
        if self._is_complete:
            return WarmUpEvent(f"the spare is warm after {monotonic() - began:.1f} s")
        return WarmUpEvent("the spare stays cold in this round, because its warm-up has been interrupted")

    def _give_up(self, error: BaseException) -> WarmUpEvent:
        """Have the agent kill this process, unless the function has not been called."""
        shutil.rmtree(self._confinement.scratch, ignore_errors=True)
        reason = str(error)
        if not isinstance(error, CannotRollBack):
            fault = self._runtime.faults.exception(error, NO_ROUND, -1)
            reason = f"its warm-up has failed at {fault.place}: {fault.message}"
            innermost = traceback.extract_tb(error.__traceback__)[-1]
            origin = f"{innermost.filename}:{innermost.lineno}"
            if origin != fault.place and not isinstance(error, PermissionError):  # a refusal explains itself
                reason += f" (raised at {origin})"
        if self._foreign_gpus():
            reason = f"a warm-up must not {OTHER_GPU}"
        reason = shortened(" ".join(reason.split()), USER_TEXT_LIMIT)
        if self._variables is None:
            return WarmUpEvent(f"the spare stays cold, because {reason}", level="warning")
        self._runtime.link.send(WarmUpEnded(failure=reason))
        sleep(KILL_LIMIT_S)
        os._exit(ExitCode.FAILED)  # none of the script's code may run any more

    def _poll(self) -> None:
        """In the runtime thread, interrupt a function that should have ended."""
        link = self._runtime.link
        if self._is_complete or not link.orders.empty():  # an interrupt may have arrived before the call existed
            link.interrupter.request(self._call.index, COMPLETE)
        if self._variables is not None and self._foreign_gpus():
            link.send(WarmUpEnded(failure=f"a warm-up must not {OTHER_GPU}"))

    def _warm_up(self, function: Callable[[Round], Any]) -> None:
        workers = Workers()
        memory = GpuMemory()
        try:
            self._call.run(self._call_function, function)
        except BaseException as error:
            if not self._is_complete and self._call.wanted is None:
                raise
            self._runtime.leaks.end_round(NO_ROUND)
            forget(error)  # the interrupt, or a consequence of it
        finally:
            self._call.close()
        if os.getpid() != self._runtime.pid:
            os._exit(0)  # a child that the function has forked
        self._runtime.link.send(WarmUpEnded())
        if self._variables is not None:
            self._clean_up(self._variables, workers, memory)

    # ---- the function -------------------------------------------------------------------------------------------

    def _call_function(self, function: Callable[[Round], Any]) -> None:
        if self._foreign_gpus():
            refuse(OTHER_GPU)
        if path := find_shared_file(os.environ["PERDURE_RUN_DIR"]):
            raise CannotRollBack(f"{path} is open for writing; open it read-only, or inside the function")
        variables = Variables(self._inputs)
        self._call.enter_atomic()
        self._prepare(variables)
        round = self._new_round()
        try:
            self._call.leave_atomic()
            with scope_of(round) as scope:
                scope.on_early_ping = self._note_ping
                function(round)
        finally:
            end_round(round)
        self._is_complete = True

    def _prepare(self, variables: Variables) -> None:
        enter = self._enter
        confinement = self._confinement
        shutil.rmtree(confinement.scratch, ignore_errors=True)  # that of a killed process
        os.makedirs(confinement.scratch)
        self._variables = variables
        LeftoverGroups.clear()
        add_missing(os.environ, enter.environ)
        silence_output(confinement, variables.streams)
        preserve_process(confinement)
        self._rank_readers = watch_imports(confinement)
        confinement.begin()
        ShadowFiles(confinement).install()
        refuse_outputs(confinement)
        confinement.when_imported(C10D.rpartition(".")[0], self._fake_groups)
        confinement.when_imported(OPTIMIZERS, self._watch_optimizers)
        confinement.when_imported("torch", self._guard_gpus)
        os.environ.update(round_variables(enter))
        os.environ[WARMING_UP] = "1"
        os.environ.pop(SPARE, None)
        self._runtime.caches.enter(enter.round, enter.rank, enter.world_size)

    def _fake_groups(self, _: object) -> None:
        import_module(".groups", __package__).install(self._confinement)

    def _new_round(self) -> Round:
        enter = self._enter
        settings = enter.settings
        # With directories, the adapters take the same path as in a real round. They must not find the job's files.
        for name in ("save", "non_persistent_local_ckpt_dir"):
            if getattr(settings, name) is not None:
                settings = msgspec.structs.replace(settings, **{name: os.path.join(self._confinement.scratch, name)})
        round = Round(
            self._call,
            memoryview(bytearray(PAGE_BYTES)).cast("q"),
            rank=enter.rank,
            world_size=enter.world_size,
            local_rank=enter.local_rank,
            local_world_size=enter.local_world_size,
            checkpoints=self._checkpoints,
            results=Results(ignored, ignored),
            sections=tuple(limits_of(settings.rank_section_timeouts)),
            settings=settings,
            note=ignored,
        )
        set_current_round(round)
        return round

    def _watch_optimizers(self, module: Any) -> None:
        self._confinement.enter_context(module.register_optimizer_step_post_hook(self._note_update))

    def _note_update(self, *_: object) -> None:
        # torch's `get_state_dict` creates an optimizer's state by a step.
        callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(currentframe()))
        if "_init_optim_state" not in callers:
            self._complete()

    def _note_ping(self) -> None:
        self._pings += 1
        if self._pings > 1:  # the first may precede the first step
            self._complete()

    def _complete(self) -> None:
        if self._call.inside and threading.current_thread() is threading.main_thread():
            self._is_complete = True
            raise RoundInterrupted(COMPLETE)

    # ---- GPUs ---------------------------------------------------------------------------------------------------

    def _is_own_gpu(self, index: int) -> bool:
        if self._enter.shares_gpu:
            return False
        is_bound = sys.modules["torch"].cuda.device_count() == 1  # the scheduler has given this task its GPU
        return is_bound or index == self._enter.local_rank

    def _foreign_gpus(self) -> list[int]:
        return [index for index in devices_with_context() if not self._is_own_gpu(index)]

    def _guard_gpus(self, torch: Any) -> None:
        def set_device(original: Callable[[int], None], index: int) -> None:
            if index >= 0 and not self._is_own_gpu(index):
                refuse(OTHER_GPU)
            original(index)

        def initialize(original: object) -> None:
            refuse(OTHER_GPU)

        for name in ("_cuda_setDevice", "_accelerator_setDeviceIndex"):
            if hasattr(torch._C, name):
                self._confinement.redirect(torch._C, name, set_device)
        if self._enter.shares_gpu:
            self._confinement.redirect(torch.cuda, "_lazy_init", initialize)
        elif numbers(torch.__version__) >= LIMITS_WITHOUT_CONTEXT:
            torch.cuda._lazy_call(partial(self._forbid_foreign_memory, torch.cuda))

    def _forbid_foreign_memory(self, cuda: Any) -> None:
        """Make allocations on other GPUs fail. torch calls this once CUDA is initialized, which may be much later."""
        if not self._confinement.is_active or cuda.get_allocator_backend() != "native":
            return
        for index in range(cuda.device_count()):
            if not self._is_own_gpu(index):
                fraction = cuda.get_per_process_memory_fraction(index)
                self._confinement.callback(cuda.set_per_process_memory_fraction, fraction, index)
                cuda.set_per_process_memory_fraction(0.0, index)

    # ---- afterwards ---------------------------------------------------------------------------------------------

    def _clean_up(self, variables: Variables, workers: Workers, memory: GpuMemory) -> None:
        """Clean up as after a round, and roll back. Raises an exception unless the process is as it was before."""
        runtime = self._runtime
        if self._foreign_gpus():
            refuse(OTHER_GPU)
        devices = used_devices() if devices_with_context() else []
        for device in devices:
            sys.modules["torch.cuda"].synchronize(device)
        self._checkpoints.close()
        runtime.graphs.destroy_all()  # they have captured no collective
        drop_unwaited_collectives()
        destroy_groups()
        runtime.graphs.forget_compiled()
        runtime.caches.forget()
        run_finalize((*runtime.hooks.abort, *registered_resets(), *runtime.hooks.finalize))
        if place := workers.find_users_thread():
            raise CannotRollBack(f"a thread of its warm-up still runs at {place}; end it once round.over is true")
        if self._rank_readers:
            raise CannotRollBack(f"{self._rank_readers[0]} has read the pretended RANK while it was imported")
        variables.roll_back()
        collect_garbage()  # destructors may write files
        reason = workers.find_any() or find_damage(devices, "")
        reason = reason or runtime.leaks.find(self._enter.local_world_size, collect_garbage)
        if not reason and runtime.caches.stale:
            reason = f"it could not reset {min(runtime.caches.stale)}"
        if not reason and devices and uses_cuda() and has_memory_statistics():
            memory.note_round(devices, has_trained=self._is_complete)
            memory.release(devices, FunctionCall.run.__code__, empty_cache=True, has_graphs=False)
            reason = memory.find_leak(devices, runtime.leaks.outside_bytes)
        if reason:
            raise CannotRollBack(f"after its warm-up, {reason}")
