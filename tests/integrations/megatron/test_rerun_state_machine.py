"""The rerun state machine in a Megatron-style loop. For whole jobs, see tests/faults/detection/test_results.py."""

import re
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from io import BytesIO
from math import inf, nan

import pytest
import torch

from perdure.integrations.megatron import rerun_state_machine as rerun
from perdure.integrations.megatron.rerun_state_machine import (
    RerunDataIterator,
    RerunDiagnostic,
    RerunErrorInjector,
    RerunMode,
)
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.reports.model_hash import ModelHash
from perdure.protocol.settings import Settings
from perdure.worker_runtime.results.rerun_inputs import CannotReplay
from perdure.worker_runtime.results.validation import Results

VALIDATE = RerunMode.VALIDATE_RESULTS


@pytest.fixture(autouse=True)
def machine() -> Iterator[None]:
    yield
    rerun.destroy_rerun_state_machine()


class Loop:
    """A Megatron-style training loop that records the runs of each step."""

    def __init__(self, mode: RerunMode = VALIDATE, **arguments: object) -> None:
        rerun.initialize_rerun_state_machine(mode=mode, **arguments)
        self.machine = rerun.get_rerun_state_machine()
        self.machine.current_iteration = 0
        self.data = RerunDataIterator(iter(range(1000)))
        self.seen: list[list[int]] = []

    def step(self, check: Callable[[int], None]) -> tuple[bool, bool, int]:
        """Run one step. `check` receives the run number, counted from 1."""
        runs: list[int] = []
        while self.machine.should_run_forward_backward(self.data):
            runs.append(next(self.data))
            check(len(runs))
        self.seen.append(runs)
        return self.machine.should_checkpoint_and_exit()

    def loss(self, value: float, *, reject: Callable[..., object] = torch.isnan, fatal: bool = True) -> None:
        result = torch.tensor(value)
        self.machine.validate_result(result, reject, message="loss", tolerance=0.0, fatal=fatal)
        result /= 7.0


def test_the_first_step_after_a_start_is_checked_too() -> None:
    loop = Loop()
    assert loop.step(lambda run: loop.loss(nan)) == (False, True, 17)


def test_a_transient_error_ends_nothing_and_the_batches_are_the_same(capfd: pytest.CaptureFixture[str]) -> None:
    loop = Loop()
    assert loop.step(lambda run: loop.loss(nan if run == 1 else 1.0)) == (False, False, 0)
    assert loop.step(lambda run: loop.loss(1.0)) == (False, False, 0)
    assert loop.seen == [[0, 0], [1]]
    assert loop.machine.current_iteration == 2
    assert re.search(r"step 1 failed .*, but the rerun was accepted", capfd.readouterr().err)


def test_a_fatal_result_is_not_let_through_beside_a_harmless_one(capfd: pytest.CaptureFixture[str]) -> None:
    loop = Loop()

    def both(run: int) -> None:
        loop.loss(700.0, reject=lambda value: value > 100, fatal=False)
        loop.loss(nan)

    assert loop.step(both) == (False, True, 17)
    assert "loss 2: nan)" in capfd.readouterr().err


def test_a_harmless_result_that_recurs_is_accepted_and_the_next_one_is_found() -> None:
    loop = Loop()
    assert loop.step(lambda run: loop.loss(700.0, reject=lambda v: v > 100, fatal=False)) == (False, False, 0)
    assert loop.step(lambda run: loop.loss(inf, reject=torch.isinf)) == (False, True, 17)


@pytest.mark.parametrize("pair", [(inf, -inf), (3.0, -3.0)])
def test_values_of_either_sign_are_handled(pair: tuple[float, float]) -> None:
    loop = Loop()
    code = loop.step(lambda run: loop.loss(pair[run - 1], reject=lambda value: abs(value) > 2))
    assert code == (False, True, 17)


def test_spikes_are_found_long_after_the_start() -> None:
    loop = Loop()
    large = partial(loop.machine.is_unexpectedly_large, threshold=10.0, context="loss")
    for loop.machine.current_iteration in range(500):
        loss = 11.0 * 0.99**loop.machine.current_iteration
        assert not large(torch.tensor(loss / 100)), "buckets of gradients differ as much in each step"
        assert not large(torch.tensor(loss))
    assert large(torch.tensor(5.0)), "the first losses were greater"
    assert not large(torch.tensor(nan))


def test_spike_baselines_persist_across_rounds() -> None:
    machine = Loop().machine
    for machine.current_iteration in range(100):
        machine.is_unexpectedly_large(torch.tensor(1.0), 10.0, "gradients")
    rerun.destroy_rerun_state_machine()
    assert Loop().machine.is_unexpectedly_large(torch.tensor(20.0), 10.0, "gradients")


def test_nothing_of_a_rejected_step_stays_in_memory() -> None:
    """Megatron's own state machine keeps a rejected result's graph alive until the next rejection."""
    loop = Loop()
    activations: list[weakref.ref[torch.Tensor]] = []

    def check(run: int) -> None:
        activation = torch.ones(3, requires_grad=True) * 2
        activations.append(weakref.ref(activation))
        result = activation.square().sum() * (nan if run == 1 else 1.0)
        loop.machine.validate_result(result, torch.isnan, message="loss")

    loop.step(check)
    assert [activation() for activation in activations] == [None, None]


def test_state_of_the_trainer_is_restored() -> None:
    state = {"scale": 1.0}
    loop = Loop(state_save_func=lambda: dict(state), state_restore_func=state.update)
    scales: list[float] = []

    def change(run: int) -> None:
        scales.append(state["scale"])
        state["scale"] *= 2
        loop.loss(nan if run == 1 else 1.0)

    loop.step(change)
    assert scales == [1.0, 1.0]


def test_without_reruns_a_fatal_result_is_an_error_at_once() -> None:
    loop = Loop(RerunMode.DISABLED)
    loop.step(lambda run: loop.loss(nan, fatal=False))
    assert loop.seen == [[0]]
    with pytest.raises(RuntimeError, match="step 2: loss: nan"):
        loop.step(lambda run: loop.loss(nan))


def test_determinism_is_measured(capfd: pytest.CaptureFixture[str]) -> None:
    loop = Loop()
    loop.step(lambda run: loop.loss(1.0))
    loop.machine.set_mode(RerunMode.REPORT_DETERMINISM_STATS)
    loop.step(lambda run: loop.loss(1.0 + run))
    assert "loss differed in 1 (relative difference up to 0.33)" in capfd.readouterr().err


def test_errors_are_injected() -> None:
    transient = Loop(error_injector=RerunErrorInjector(2))
    assert [transient.step(lambda run: transient.loss(1.0)) for _ in range(4)] == [(False, False, 0)] * 4
    assert transient.seen == [[0], [1, 1], [2], [3, 3]]
    persistent = Loop(error_injector=RerunErrorInjector(1, RerunDiagnostic.PERSISTENT_ERROR))
    assert persistent.step(lambda run: persistent.loss(1.0)) == (False, True, 17)


def test_a_harmless_injected_error_does_not_affect_later_checks(capfd: pytest.CaptureFixture[str]) -> None:
    loop = Loop(error_injector=RerunErrorInjector(2, RerunDiagnostic.PERSISTENT_ERROR))
    loop.step(lambda run: loop.loss(1.0))
    assert loop.step(lambda run: loop.loss(1.0, fatal=False)) == (False, False, 0)
    assert loop.step(lambda run: loop.loss(nan if run == 1 else 1.0)) == (False, False, 0)
    assert re.search(r"step 3 failed .*, but the rerun was accepted", capfd.readouterr().err)


@pytest.mark.parametrize(
    ("kind", "hit"),
    [
        (RerunDiagnostic.TRANSIENT_ERROR, [(0, 1), (1, 1)]),
        (RerunDiagnostic.PERSISTENT_ERROR, [(0, 1), (0, 2)]),
        (RerunDiagnostic.CORRECT_RESULT, [(0, 1), (0, 2), (1, 1), (1, 2)]),
    ],
)
def test_an_injected_error_recurs_according_to_its_type(kind: RerunDiagnostic, hit: list[tuple[int, int]]) -> None:
    """Each hit is a (round, run) pair of step 10, in which the error is injected on rank 1."""
    hits = partial(RerunErrorInjector(10, kind).hits, step=10, world_size=4)
    assert [(round, run) for round in (0, 1) for run in (1, 2) if hits(round=round, run=run, rank=1)] == hit
    assert not any(hits(round=0, run=1, rank=rank) for rank in (0, 2, 3))


def test_unsupported_arguments_are_refused() -> None:
    with pytest.raises(TypeError, match="a list_iterator cannot be rewound for a rerun: wrap it"):
        Loop().machine.should_run_forward_backward(iter([1]))  # pyright: ignore[reportArgumentType]
    with pytest.raises(ValueError, match="error_injection_rate=100 has no effect with mode=disabled"):
        rerun.initialize_rerun_state_machine(error_injector=RerunErrorInjector(100))


def test_nothing_is_stored_in_megatron_checkpoints() -> None:
    machine = Loop().machine
    assert machine.state_dict(None, "torch_dist", force=True) is None  # type: ignore[func-returns-value]
    assert not machine.validate_state_dict({"mode": "validate_results"})
    machine.load_state_dict({"mode": RerunMode.DISABLED, "state": 3})
    assert machine.get_mode() is VALIDATE, "the trainer's, not that of the checkpoint"


def test_microbatches_are_replayed_for_every_stage_and_must_not_be_changed() -> None:
    """With a virtual pipeline there are several iterators, and none where a stage reads nothing."""
    machine = Loop().machine
    stages = [RerunDataIterator(iter([torch.ones(1), torch.zeros(1)])), None, RerunDataIterator(iter([1, 2]))]
    read: list[object] = []
    while machine.should_run_forward_backward(stages):
        read.append([next(stage) for stage in stages if stage is not None])
        machine.validate_result(torch.tensor(nan if len(read) == 1 else 1.0), torch.isnan, message="loss")
    assert read == [[torch.ones(1), 1]] * 2
    assert machine.should_run_forward_backward(stages)
    assert stages[0] is not None
    next(stages[0]).add_(1)
    with pytest.raises(CannotReplay, match="changed in place"):
        machine.should_run_forward_backward(stages)


def test_megatron_s_own_checkpoints_can_be_read(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("megatron", "megatron.core", "megatron.core.rerun_state_machine"):
        monkeypatch.setitem(sys.modules, name, rerun)
    state = {"mode": VALIDATE, "state": rerun.RerunState(3), "type": RerunDiagnostic("transient_error")}
    file = BytesIO()
    torch.save(state, file)
    assert file.getvalue().count(b"megatron.core.rerun_state_machine") == 3
    file.seek(0)
    with torch.serialization.safe_globals([RerunMode, rerun.RerunState, RerunDiagnostic]):
        assert torch.load(file, weights_only=True) == state


def test_spikes_can_be_measured_by_the_first_values_as_megatron_does() -> None:
    machine = Loop(spike_baseline="first").machine
    large = partial(machine.is_unexpectedly_large, threshold=machine.spiky_loss_factor, context="first", num_samples=3)
    assert not any(large(torch.tensor(value)) for value in (1.0, 11.0, 2.0, *[0.1] * 9, 109.0))
    assert large(torch.tensor(110.0))
    with pytest.raises(ValueError, match="'last' or 'first'"):
        Loop(spike_baseline="max")


def test_a_model_that_is_watched_is_replayed_and_compared_with_its_replicas() -> None:
    hashes: list[ModelHash] = []
    results = Results(lambda checked: pytest.fail(str(checked)), lambda level, text: pytest.fail(text))
    results.begin(Enter(0, 0, 2, 0, 2, "", 0, "job", settings=Settings(replay_every=3)), hashes.append)
    loop, model = Loop(), torch.nn.BatchNorm1d(2)
    loop.machine.watch(model)

    def forward_backward(run: int) -> None:
        model.zero_grad()
        model(torch.randn(4, 2)).square().sum().backward()

    try:
        for _ in range(3):
            loop.step(forward_backward)
    finally:
        results.end_round()
    assert loop.seen == [[0, 0], [1], [2, 2]]
    assert model.num_batches_tracked == 3
    assert [each.step for each in hashes] == [1, 2]


def test_a_rerun_rewinds_the_iterator_that_the_step_has_packed() -> None:
    """The loader draws random numbers and the packing changes its samples, but only the first run reads them."""
    machine = Loop().machine
    samples = RerunDataIterator(torch.rand(1) for _ in range(100))
    data = samples
    runs: list[list[float]] = []
    while machine.should_run_forward_backward(data):
        if data is samples:
            data = RerunDataIterator(iter([next(samples).add_(1), next(samples)]))
        runs.append([float(next(data) + torch.rand(1)) for _ in range(2)])
        machine.validate_result(torch.tensor(nan if len(runs) == 1 else 1.0), torch.isnan, message="loss")
    first, second = runs
    assert first == second


def test_the_data_iterator_works_in_a_for_loop():
    assert list(RerunDataIterator(iter([1, 2]))) == [1, 2]
