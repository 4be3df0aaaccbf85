"""The self-test's default job: a script with `perdure.steps` and no decorator, which restarts in new processes.

Round 0 first runs the whole training in a plain `for` loop. That *reference* gives the bits that every resume must
reach, and the time of a step without perdure's loop. `timeline.py` has the steps at which each round reports and fails.
"""

import gc
import sys
import time
from typing import Any

import msgspec
import torch
import torch.utils.deterministic

from ..rank.process_hooks import current_round
from ..rank.round import Round
from ..training.script_loops import steps
from . import timeline
from .ballast import Ballast
from .cases import BY_NAME, SelftestJob
from .faults import inject
from .model import LARGE, LARGE_NEEDS_BYTES, SMALL, ModelSize, Training
from .ranks import describe_rank, dist, new_observation, publish, select_device

HEAD_START_S = 0.5
"""The faulty rank waits this long, so that the other ranks are blocked in the collectives of their backward pass."""


class StepClock:
    """Records when the device begins each step. It does not wait for a GPU, because that wait is a cost to measure."""

    def __init__(self, device: torch.device) -> None:
        self._on_gpu = device.type == "cuda"
        self._marks: list[Any] = []

    def mark(self) -> None:
        if self._on_gpu:
            event: Any = torch.cuda.Event(enable_timing=True)
            event.record()
            self._marks.append(event)
        else:
            self._marks.append(time.monotonic())

    def starts_ms(self) -> list[float]:
        first = self._marks[0]
        if not self._on_gpu:
            return [1000 * (mark - first) for mark in self._marks]
        self._marks[-1].synchronize()
        return [first.elapsed_time(mark) for mark in self._marks]


class DefaultJob:
    """One round of the default job on one rank."""

    def __init__(self, round: Round, job: SelftestJob) -> None:
        self._lap_began = time.monotonic()
        self._round = round
        self._job = job
        self._cases = [BY_NAME[name] for name in job.cases]
        self._last_step = timeline.compared_step(len(self._cases))
        self._found = new_observation()
        self._device = select_device(round.local_rank, job.backend, shares_gpu=job.shares_gpu)
        self._on_gpu = self._device.type == "cuda"
        self._ballast = Ballast(self._device, job.run_dir)

    def run(self) -> None:
        parallelism = self._cases[0].scenario
        self._ballast.fill_as_before()
        size = self._connect()
        self._note_lap("connect_s")
        if self._round.index == 0:
            started = new_observation()
            started.facts = describe_rank(self._device)
            publish(self._round, self._job, "ready", started)
            self._train_reference(Training(parallelism, size, self._device))
            gc.collect()  # a forked loader worker would crash if it collected the reference's CUDA objects
            self._ballast.fill_free_memory(is_shared=self._job.shares_gpu)
        training = Training(parallelism, size, self._device)
        self._note_lap("setup_s")
        self._train(training)
        dist.destroy_process_group()

    def _connect(self) -> ModelSize:
        """Create the process group, and agree in its first collective on a model that fits on all devices."""
        capacity = 0
        if self._on_gpu:
            dist.init_process_group("nccl", device_id=self._device)
            _, capacity = torch.cuda.mem_get_info(self._device)
        else:
            dist.init_process_group("gloo")
        least = torch.tensor([capacity], device=self._device)
        dist.all_reduce(least, dist.ReduceOp.MIN)
        if least.item() < LARGE_NEEDS_BYTES:
            return SMALL
        return LARGE

    def _train_reference(self, training: Training) -> None:
        clock = StepClock(self._device)
        for step, batch in zip(range(1, self._last_step + 1), training.loader, strict=False):
            clock.mark()
            if step == timeline.compared_step(len(self._found.reference_digests)):
                self._found.reference_digests.append(training.digest())
            training.update(training.forward(batch))
        self._found.numbers["plain_step_ms"] = timeline.usual_step_ms(clock.starts_ms())

    def _train(self, training: Training) -> None:
        clock = StepClock(self._device)
        loop = steps(self._last_step, loader=training.loader, model=training.model, optimizer=training.optimizer)
        for step, batch in loop:
            clock.mark()
            if self._found.resumed_step is None:
                self._found.resumed_step = step - 1
                self._note_lap("restore_s")
            if step == timeline.compared_step(self._round.index):
                self._report(training, clock.starts_ms())
            loss = training.forward(batch)
            if step == timeline.failing_step(self._round.index):
                self._fail_on_victim()
            training.update(loss)

    def _note_lap(self, name: str) -> None:
        now = time.monotonic()
        self._found.numbers[name] = now - self._lap_began
        self._lap_began = now

    def _report(self, training: Training, starts_ms: list[float]) -> None:
        numbers = self._found.numbers
        numbers["first_step_s"] = starts_ms[1] / 1000
        if self._round.index == 0:
            numbers["step_ms"] = timeline.usual_step_ms(starts_ms)
            numbers["state_bytes"] = training.state_bytes()
            if self._round.settings.standby_interval == timeline.STANDBY_INTERVAL:
                numbers["standby_stall_ms"] = timeline.standby_stall_ms(starts_ms)
            if self._on_gpu:
                numbers["gpu_memory_percent"] = self._ballast.used_percent()
        self._found.digest = training.digest()
        publish(self._round, self._job, "trained", self._found)

    def _fail_on_victim(self) -> None:
        case = self._cases[self._round.index]
        if self._round.rank != case.victim(self._round.world_size):
            return
        if self._on_gpu:  # the previous step counts as finished only once the GPU has run it
            torch.cuda.synchronize()
        time.sleep(HEAD_START_S)
        inject(case.fault, self._device)


def main() -> None:
    torch.use_deterministic_algorithms(mode=True)
    # That mode would also fill each buffer that perdure allocates, which a default job does not pay for.
    torch.utils.deterministic.fill_uninitialized_memory = False  # pyright: ignore[reportAttributeAccessIssue]
    round = current_round()
    assert round is not None, "only `perdure selftest` runs this script"
    DefaultJob(round, msgspec.json.decode(sys.argv[1], type=SelftestJob)).run()


if __name__ == "__main__":
    main()
