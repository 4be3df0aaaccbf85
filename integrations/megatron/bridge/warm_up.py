"""Lets all stages of a pipeline compile their kernels at the same time, before the first step of a resume.

A process compiles and tunes kernels at their first use. A stage gets no input until the stage before it has done so,
and the first step therefore takes the sum of all stages' times. With `warm_up_stages`, each stage first runs one
microbatch on its own, with noise in place of what its neighbours would send. This pass must leave no trace.

Rules:
1. Its batches are copies of the step's first ones, which the step then gets as usual.
2. Its gradients are not reduced. Its loss is not checked, recorded or logged, and no timer measures it.
3. It undoes only what every pass of Megatron is known to change. Any other change of a generator, a buffer or a counter
   is an error. To put such a buffer back would hide that the model has state which this module does not know.
4. Whatever fails in the pass, the job restarts without it (`controller/core/policies/retries/stage_warm_up.py`).
5. It runs only before the round has finished a step. So a rescue has nothing to save, and no rank can finish a step
   until all ranks have passed their check.
6. A job is declined if its passes have other state, or if a stage's input has no fixed shape.

The pass calls Megatron's own `forward_step` and `backward_step`, so it has the timeouts of the first step's passes.
A new training has no such pass, which lets `perdure rehearse` find the traces that rule 3 does not cover.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple, cast

import torch

from ....checkpoint_io.random_state import Streams, digest_of, get_random, preserved_random, set_streams, streams_of
from ....protocol.optional.switches import WARM_UP
from ....protocol.patching.patches import Patches, fields_of, ignored, imported_value
from ....worker_runtime import Round
from ....worker_runtime.resume_check.check import current_check
from ....worker_runtime.training.job_requests import decline_warm_up, report_warm_up
from ..progress import SCHEDULES
from ..rerun_state_machine import ORIGINAL, RerunStateMachine

CORE = "megatron.core"
DECLINED = (
    *("variable_seq_lengths", "mtp_standalone", "fp4", "cpu_offloading", "fine_grained_activation_offloading"),
    *("defer_embedding_wgrad_compute", "delay_wgrad_compute", "overlap_moe_expert_parallel_comm"),
    *("moe_expert_rank_capacity_factor", "qk_clip", "log_max_attention_logit"),
)
"""The options of the model that rule 6 excludes if they are set."""
STATELESS_RECIPES = ("tensorwise", "blockwise", "mxfp8")
ROUTER_COUNTS = (
    *("local_tokens_per_expert", "global_tokens_per_expert", "ga_steps"),
    *("qb_histogram", "qb_beta_accum", "qb_beta_count"),
)
"""The buffers in which a router of experts counts the tokens of a step."""
ROTARY_CACHES = ("cos_cached", "sin_cached")
"""The buffers that a rotary embedding fills at its first use. They depend on no input's values."""
METRICS = (
    (f"{CORE}.transformer.moe.moe_logging", "_MOE_METRICS_TRACKER.clear"),
    (f"{CORE}.transformer.multi_token_prediction", "MTPLossLoggingHelper.tracker.clear"),
    (f"{CORE}.transformer.experimental_attention_variant.dsa", "DSAIndexerLossLoggingHelper.tracker.clear"),
)
"""The functions that clear the sums of the auxiliary losses for the log."""
OPTIONAL_INTERNALS = ("_MOE_METRICS_TRACKER", "_flops_", "_timers")


class LeftTrace(RuntimeError):
    """The pass has changed something on which the training may depend."""


def warm_up_stages(patches: Patches, round: Round, state: Any, callbacks: Any) -> None:
    """Put the pass before the first step of a resume. `state` is Bridge's `GlobalState`, with a final configuration."""
    if not round.settings.warm_up_stages or WARM_UP.is_off:
        return
    if obstacle := find_obstacle(state.cfg):
        decline_warm_up(round.rank, obstacle)
        return
    resumed_step = 0

    def note_start(context: object) -> None:
        nonlocal resumed_step
        resumed_step = state.train_state.step

    def run(schedule: Callable[..., Any], *args: Any, **call: Any) -> Any:
        nonlocal resumed_step
        is_due = 0 < resumed_step == state.train_state.step  # a skipped step would count as a finished one
        resumed_step = 0
        if is_due:
            report_warm_up(round.rank, is_running=True)
            call |= _run_alone(state, call) or {}
            report_warm_up(round.rank, is_running=False)
        return schedule(*args, **call)

    def get_schedule(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return partial(run, original(*args, **kwargs))

    callbacks.register("on_train_start", note_start)
    patches.wrap(import_module("megatron.bridge.training.train"), "get_forward_backward_func", get_schedule)


def find_obstacle(config: Any) -> str | None:
    """Return why a job with this configuration cannot have the pass."""
    model = config.model
    if getattr(model, "pipeline_model_parallel_size", 1) == 1:
        return "the model has no pipeline (model.pipeline_model_parallel_size = 1)"
    if config.ddp.use_megatron_fsdp or config.dist.use_torch_fsdp2:
        return "it does not support FSDP"
    unsupported = [name for name in DECLINED if getattr(model, name, None)]
    if getattr(model, "cuda_graph_impl", None) not in (None, "none"):
        unsupported.append("cuda_graph_impl")
    if model.fp8 and model.fp8_recipe not in STATELESS_RECIPES:
        unsupported.append("fp8_recipe")
    if unsupported:
        return f"it does not support {', '.join(f'model.{name} = {getattr(model, name)}' for name in unsupported)}"
    return None


@WARM_UP.shared()
def _run_alone(state: Any, call: dict[str, Any]) -> dict[str, Any]:
    """Run one microbatch through each model chunk. Return the arguments of the schedule's `call` that must change."""
    model = call["model"]
    given = call["data_iterator"]
    is_list = type(given) is list  # with an iterator for each chunk
    iterators = cast("list[Any]", given) if is_list else [given]
    lenders = [None if batches is None else _Lender(batches) for batches in iterators]
    before = _fingerprint(state, model)
    with preserved_random(), _unobserved(state), _undone(state, model):
        for index, lender in enumerate(lenders):
            _run_chunk(call, index, None if lender is None else lender.copies())
    torch.cuda.synchronize()  # a kernel's error must count as one of the pass
    after = _fingerprint(state, model)
    changed = [name for name in before | after if before.get(name) != after.get(name)]
    if changed:
        raise LeftTrace(f"the pass has changed {', '.join(changed)}")
    originals = [None if lender is None else lender.originals() for lender in lenders]
    return {"data_iterator": originals if is_list else originals[0]}


def _run_chunk(call: dict[str, Any], index: int, batches: Iterator[Any] | None) -> None:
    schedules: Any = import_module(SCHEDULES)
    model = call["model"]
    groups = call["pg_collection"]
    config = schedules.get_model_config(model[index])
    sizes = {name: call[name] for name in ("seq_length", "micro_batch_size", "decoder_seq_length")}
    [shape] = schedules.get_tensor_shapes(**sizes, config=config, tp_group=groups.tp, cp_group=groups.cp)
    is_first = index == 0 and groups.pp.rank() == 0
    is_last = index == len(model) - 1 and groups.pp.rank() == groups.pp.size() - 1

    received = None
    if not is_first:
        received = torch.randn(shape, dtype=config.pipeline_dtype, device="cuda", requires_grad=True)
    output, _ = schedules.forward_step(
        call["forward_step_func"],
        batches,
        model[index],
        call["num_microbatches"],
        received,
        [],  # receives the loss
        config,
        groups.cp.size(),
        is_first_microbatch=True,
        current_microbatch=0,
        vp_stage=index if len(model) > 1 else None,
        is_last_stage=is_last,
    )
    gradient = None
    if not is_last:
        gradient = torch.randn_like(output)
        schedules.deallocate_output_tensor(output, config.deallocate_pipeline_outputs)
    schedules.backward_step(received, output, gradient, config)


# ---- the batches ------------------------------------------------------------------------------------------------


class _Loan(NamedTuple):
    """A batch that the pass has read ahead, with the effects of that read, which belong to the step.

    loaded: What the check of the resume has noted of a `DataLoader`. An external loader's batch counts when it is read.
    before, after: The generators from which the read has drawn, as a `DataLoader` does for each epoch.
    """

    batch: Any
    loaded: object
    before: Streams
    after: Streams


class _View:
    """An iterator that gets its batches from `read`, and has the attributes of the step's own iterator."""

    _viewed: Iterator[Any]
    _read: Callable[[], Any]

    def __init__(self, batches: Iterator[Any], read: Callable[[], Any]) -> None:
        vars(self).update(_viewed=batches, _read=read)

    def __iter__(self) -> "_View":
        return self

    def __next__(self) -> Any:
        return self._read()

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_viewed"), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._viewed, name, value)


class _Lender:
    """Lends copies of an iterator's batches to the pass, and then yields the batches themselves to the step."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches
        self._loans: deque[_Loan] = deque()

    def copies(self) -> Iterator[Any]:
        return _View(self._batches, self._lend)

    def originals(self) -> Iterator[Any]:
        return _View(self._batches, self._hand_over)

    def _lend(self) -> Any:
        before = streams_of(get_random())
        batch = next(self._batches)
        after = streams_of(get_random())
        drawn = {name: after[name] for name in before if digest_of(before[name]) != digest_of(after[name])}
        self._loans.append(_Loan(batch, current_check().take_loaded(), before, drawn))
        return deepcopy(batch)

    def _hand_over(self) -> Any:
        if not self._loans:
            return next(self._batches)
        loan = self._loans.popleft()
        _repeat_read(loan)
        return loan.batch


@WARM_UP.shared()
def _repeat_read(loan: _Loan) -> None:
    now = streams_of(get_random())
    for name in loan.after:
        if digest_of(now[name]) != digest_of(loan.before[name]):
            raise LeftTrace(f"the pass has read a batch with other numbers of the generator {name} than the step would")
    set_streams(loan.after)
    if loan.loaded is not None:
        current_check().note_loaded(loan.loaded)


# ---- the traces -------------------------------------------------------------------------------------------------


@contextmanager
def _unobserved(state: Any) -> Generator[None]:
    """Hide a block from the check of the resume, the checks of the loss, the timers and the metrics."""
    check = current_check()
    machine = import_module(ORIGINAL).get_rerun_state_machine()
    with Patches() as patches:
        if not isinstance(machine, RerunStateMachine):  # perdure's own class knows of trials
            patches.replace(machine, "validate_result", ignored)
        patches.replace(state.timers, "_timers", {})
        check.is_in_trial = True
        try:
            yield
        finally:
            check.is_in_trial = False
    state.straggler_timer.reset()
    for module, path in METRICS:
        if clear := imported_value(module, path):
            clear()


@contextmanager
def _undone(state: Any, model: list[Any]) -> Generator[None]:
    """Undo what a block adds to the sums of a step: the gradients, the routers' counts, and Bridge's FLOPs."""
    counts = [(buffer, buffer.clone()) for name, buffer in _buffers(model) if name.endswith(ROUTER_COUNTS)]
    with Patches() as patches:
        for name, value in fields_of(state).items():
            if name.startswith("_flops_"):
                patches.replace(state, name, deepcopy(value))
        for chunk in model:
            patches.enter_context(chunk.no_sync())
        yield
    for buffer, value in counts:
        buffer.copy_(value)
    for chunk in model:
        chunk.zero_grad_buffer()


def _buffers(model: list[Any]) -> Iterator[tuple[str, torch.Tensor]]:
    for index, chunk in enumerate(model):
        for name, buffer in chunk.module.named_buffers():  # the wrapper's `buffers` holds the gradients
            yield f"model[{index}].{name}", buffer


def _fingerprint(state: Any, model: list[Any]) -> dict[str, object]:
    """Return the values of the counters, and hashes of the generators and buffers, by their names in a message."""
    found: dict[str, object] = {}
    for name, stream in streams_of(get_random()).items():
        found[f"the generator {name}"] = digest_of(stream)
    for name, buffer in _buffers(model):
        if not name.endswith(ROTARY_CACHES):
            values = buffer.detach().cpu()
            if values.is_floating_point():  # a router converts its bias to fp32 at its first use
                values = values.double()
            found[f"the buffer {name}"] = digest_of(values.numpy())
    for path, holder in (("state", state), ("state.train_state", state.train_state)):
        for name, value in fields_of(holder).items():
            if type(value) in (int, float):
                found[f"the counter {path}.{name}"] = repr(value)  # a NaN is not equal to itself
    return found
