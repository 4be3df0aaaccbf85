"""The optimizer updates of one round on one rank: what happens on entering and leaving `Round.update`.

Entering takes a snapshot, and passes the gate (`state_backups.py`). Leaving takes another snapshot, which a rescue
saves. In between the state is *torn*. The interrupt waits for the block, but only for a limited time, because the block
may contain a collective that needs an abort to end.

A rank whose gate fails is *in doubt*: it has complete gradients, and other ranks may have passed the gate. It asks the
controller, and runs the update only if the rescue is of this step.

On a GPU, both entering and leaving wait for the current stream. An aborted NCCL collective looks like a successful one,
so results count only if they were complete before the abort began.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Any, Protocol, cast

import torch.distributed as dist

from ...protocol.host.text import size
from ...protocol.reports.rescue import RescueOffer
from ..collectives.devices import await_queued_work
from ..results.agreement import StepsDiffer
from ..results.device import compute_device
from .assembled import AssembledStates, assembled, is_assembled
from .merging import first_difference, merged, require_evidence
from .snapshot import Snapshot, Snapshots, rewound, small_tree
from .state_backups import CAPSULE_LIMIT, BackupExchange, UpdateBarrierResult
from .watching import TensorWatch, has_nan, hash_inputs, hash_large_buffers, referenced

State = Mapping[str, Any] | Callable[[], Mapping[str, Any]]

AUDIT_EVERY = 100
"""The number of updates between two audits; see `watching.py`. The first update of a round is an audit."""
SEARCHES = 3
"""How often replicas are searched for in a round. They are searched for again when those found have diverged."""
FIRST_SHIELD_S, LEAST_SHIELD_S, SHIELD_FACTOR = 10.0, 1.0, 4
"""How long an interrupt waits for the first update, and for a later one: a multiple of the fastest, plus a second."""

_MOVE = "move that code into the block, or to the start of the next step"
_CHANGED = (
    "changes {} outside of round.update, for example by a moving average, weight clipping or an embedding's max_norm: "
    "change it only inside the block"
)


class InterruptControl(Protocol):
    """The part of `FunctionCall` that defers and raises the round's interrupt."""

    def await_device(self) -> None: ...
    def shield(self, limit_s: float) -> None: ...
    def unshield(self) -> None: ...
    def raise_if_wanted(self) -> None: ...


class RoundHooks(Protocol):
    """What the updates need from the round; see `rank/rescuing.py`."""

    rank: int
    world_size: int
    node: str

    @property
    def call(self) -> InterruptControl: ...
    @property
    def refusal(self) -> str:
        """Why no rescue would be exact, as in `RescueOffer`; empty if none is known."""
        ...

    def refuse(self, why: str) -> None: ...
    def warn(self, text: str) -> None: ...
    def is_to_update(self, step: int, error: BaseException) -> bool: ...


@dataclass(slots=True)
class _Finished:
    """The last finished update, with the snapshots from before and after it."""

    step: int
    state: State
    before: Snapshot
    after: Snapshot
    watch: TensorWatch
    earlier: dict[int, bytes]
    """The capsules from before the previous update, by rank: this rank's own and those that it keeps."""
    is_asked: bool = False
    """Whether the trainer has reached its call of `Checkpointer.due` for this step."""


class Updates:
    """The updates of one round. `enter`, `leave` and `compare` are for the main thread, in the training function."""

    def __init__(self, hooks: RoundHooks) -> None:
        self._hooks = hooks
        self._snapshots = Snapshots()
        self._assembled = AssembledStates(self._snapshots, hooks.refuse)
        self._exchange: BackupExchange | None = None
        self._finished: _Finished | None = None
        self._open: tuple[int, State, Snapshot] | None = None
        """The update that is running or was torn."""
        self._doubted_step = -1
        self._gate_error: BaseException | None = None
        """The error of a failed gate, which is raised after the update."""
        self._is_off = False
        self._sets_rates = True
        """Whether the trainer may set learning rates before each update, as it did before the last one."""
        self._count = self._asked = self._searches = 0
        self._large_buffers: list[tuple[str, int]] = []
        self._began, self._fastest_s = 0.0, inf

    # ---- in every step --------------------------------------------------------------------------------------------

    def enter(self, step: int, state: State) -> None:
        if self._is_off:
            return
        if self._count % AUDIT_EVERY == 0:
            self._snapshots.forget_modules()
        before = self._assembled.take(state) or self._snapshots.take(entries_of_state(state))
        self._hooks.call.await_device()
        fingerprint = self._check_unchanged(step, before)
        gate = self._pass_gate(step, before, fingerprint)
        if gate is not None and (gate.refused or gate.first != gate.last):
            self._hooks.call.unshield()
            self._is_off, self._finished = True, None
            if gate.first != gate.last:
                raise StepsDiffer(
                    f"round.update got step {step} here, and steps from {gate.first} to {gate.last} on all ranks: all "
                    "ranks must mark the same steps"
                )
            return
        self._open, self._began = (step, state, before), monotonic()

    def _check_unchanged(self, step: int, before: Snapshot) -> int:
        """Check what must not have changed since the last update. Return the fingerprint for this rank's replicas."""
        finished = self._finished
        if finished is None:
            return 0
        if tensor := finished.watch.changed(finished.after):
            self._hooks.refuse(_CHANGED.format(tensor))
        if step <= finished.step:
            fix = "use one block for each step, with all optimizers in it, and keep counting across epochs"
            self._hooks.refuse(f"enters round.update for step {step} after step {finished.step}: {fix}")
        self._check_schedules(finished)
        self._sets_rates = before.rates != finished.after.rates
        return finished.watch.fingerprint(before)

    def _check_schedules(self, finished: _Finished) -> None:
        if name := finished.after.changed_schedule():
            self._hooks.refuse(f"changes {name!r} outside of round.update: move its step or update into the block")

    def _pass_gate(self, step: int, before: Snapshot, fingerprint: int) -> UpdateBarrierResult | None:
        """Pass the gate and shield the update. Return None if the gate has failed but the update is to run."""
        call = self._hooks.call
        exchange = self._exchange or self._begin(before)
        exchange.kept = {at: kept for at, kept in exchange.kept.items() if at == self._finished_step != step}
        try:
            gate = self._communicate(exchange, step, before, fingerprint)
            usual_s = LEAST_SHIELD_S + SHIELD_FACTOR * self._fastest_s
            call.shield(usual_s if self._count else FIRST_SHIELD_S)
        except BaseException as error:
            self._doubted_step = step
            try:
                if not self._hooks.is_to_update(step, error):
                    raise
            finally:
                self._doubted_step = -1  # the update cannot be run later
            self._gate_error = error
            return None
        return gate

    def _begin(self, before: Snapshot) -> BackupExchange:
        hooks = self._hooks
        if hooks.world_size > 1 and not (dist.is_initialized() and dist.get_world_size() == hooks.world_size):
            raise RuntimeError(
                f"round.update needs a default process group of all {hooks.world_size} ranks: call "
                "torch.distributed.init_process_group() first"
            )
        self._large_buffers = hash_large_buffers(before)
        self._exchange = BackupExchange(
            hooks.rank, hooks.node, compute_device(referenced(before)), hooks.call.await_device
        )
        return self._exchange

    def _communicate(
        self, exchange: BackupExchange, step: int, before: Snapshot, fingerprint: int
    ) -> UpdateBarrierResult:
        refused = bool(self._hooks.refusal)
        if self._searches:
            gate = exchange.pass_gate(step, before.data, fingerprint, refused=refused)
            if not gate.diverged:
                return gate
            exchange.kept.clear()
            exchange.forget_replicas()
        self._searches += 1
        if self._hooks.world_size > 1 and self._searches <= SEARCHES:
            identity = hash_inputs(before, self._large_buffers)
            exchange.find_replicas(identity, len(before.data))
        if len(before.data) > CAPSULE_LIMIT and len(exchange.replicas) > 1:
            self._hooks.warn(
                f"round.update: a dead rank will be restored from the last checkpoint, because the values and small "
                f"tensors in its state exceed {size(CAPSULE_LIMIT)} and are not sent to its replicas in every step"
            )
        return exchange.pass_gate(step, before.data, 0, refused=refused)

    def leave(self, *, failed: bool) -> None:
        """End the update. failed: the block has raised an exception, so the state stays torn."""
        if self._open is None:
            return
        call, error, self._gate_error = self._hooks.call, self._gate_error, None
        try:
            if not failed:
                self._finish(*self._open, is_aborted=error is not None)
        finally:
            call.unshield()
        if not failed:
            if error is not None:
                raise error
            call.raise_if_wanted()

    def _finish(self, step: int, state: State, before: Snapshot, *, is_aborted: bool) -> None:
        """is_aborted: the abort was complete before the update, so a collective in it would have raised an error."""
        after = self._assembled.take(state) or self._snapshots.take(entries_of_state(state))
        watch = TensorWatch(after, self._count if self._count % AUDIT_EVERY else None)
        if is_aborted:
            await_queued_work()
        else:
            self._hooks.call.await_device()
        self._count += 1
        self._fastest_s = min(self._fastest_s, monotonic() - self._began)
        earlier: dict[int, bytes] = {}
        if self._finished is not None and self._exchange is not None:
            earlier = {self._hooks.rank: self._finished.before.data, **self._exchange.kept.get(self._finished.step, {})}
        self._finished, self._open = _Finished(step, state, before, after, watch, earlier), None

    def compare(self, step: int, saved: Mapping[str, Any] | None) -> None:
        """Refuse rescues if the trainer's own checkpoint of `step` differs from the state after its update.

        saved: the state that is being saved, or None if the trainer only asks whether a checkpoint is due.
        """
        finished = self._finished
        if finished is None or self._open is not None or self._hooks.refusal or is_assembled(finished.state):
            return
        if step != finished.step:
            if not finished.is_asked:
                numbers = f"step {finished.step} to round.update, and then step {step} to due or save"
                self._hooks.refuse(f"passes {numbers}: use the same number")
            return
        self._asked += saved is None and not finished.is_asked
        finished.is_asked = True
        self._refuse_if_changed(finished, entries_of_state(finished.state) if saved is None else saved)

    def _refuse_if_changed(self, finished: _Finished, state: Mapping[str, Any]) -> None:
        snapshot = self._snapshots.take(state)
        if snapshot.data == finished.after.data:
            return
        then, now = finished.after.tree(), snapshot.tree()
        both = [key for key in now if key in then]
        if name := first_difference({key: then[key] for key in both}, {key: now[key] for key in both}, large=False):
            what = "its random number generators" if ".random.generators" in name else repr(name)
            self._hooks.refuse(
                f"changes {what} between round.update and its checkpoint of step {finished.step}: {_MOVE}"
            )

    # ---- after a fault --------------------------------------------------------------------------------------------

    @property
    def _finished_step(self) -> int:
        return -1 if self._finished is None else self._finished.step

    def offer(self, round: int, *, has_raised: bool) -> RescueOffer:
        """Return what this rank can save. Reads tensors, and so raises an error if the device is broken.

        has_raised: the trainer has raised an exception of its own, perhaps because it has noticed a bad step.
        """
        finished = self._finished
        if finished is not None and has_raised and has_nan(finished.after):
            return RescueOffer(round, finished.step, refusal="has NaN in its parameters or its optimizer")
        is_in_tail = finished is not None and not finished.is_asked and 0 < self._asked == self._count - 1
        if finished is not None and is_in_tail and self._open is None and self._doubted_step < 0:
            self._refuse_if_changed(finished, entries_of_state(finished.state))  # a resume would skip that code
        kept = {} if self._exchange is None else self._exchange.kept
        capsules = tuple((rank, step) for step, ranks in kept.items() for rank in ranks)
        return RescueOffer(round, self._finished_step, self._doubted_step, capsules, refusal=self.objection())

    def objection(self) -> str:
        """Return why the state of the last finished update is no longer there, or an empty string."""
        if self._open is not None:
            return f"did not finish the update of step {self._open[0]}"
        finished = self._finished
        if finished is not None:
            self._check_schedules(finished)
        if self._hooks.refusal or finished is None:
            return self._hooks.refusal
        if not self._sets_rates and finished.after.learning_rates() != finished.after.rates:
            return "has changed a learning rate since its last update, and a resume might skip that change"
        if changed := set(hash_large_buffers(finished.after)).symmetric_difference(self._large_buffers):
            return f"changes the buffer {min(changed)[0]!r}, which is over 64 KiB and so is not copied in every step"
        tensor = finished.watch.changed(finished.after)
        return tensor and _CHANGED.format(tensor)

    def can_save(self, step: int) -> bool:
        return self._open is None and self._finished_step == step

    def state_of(self, rank: int) -> Mapping[str, Any]:
        """Return the state after the last finished update, of this rank or of a replica. Raises CannotMerge.

        This changes the trainer's modules and optimizers, so the result is valid only until the next call.
        """
        finished, exchange = self._finished, self._exchange
        assert finished is not None
        assert exchange is not None
        tree = finished.after.tree()
        if rank != self._hooks.rank:
            before = finished.before
            tree = merged(before.tree(exchange.kept[finished.step][rank]), before.tree(), tree)
            if not is_assembled(finished.state):  # an integration knows which of its entries are shared
                both = (self._hooks.rank, rank) if rank in finished.earlier else ()
                earlier = [small_tree(finished.earlier[each]) for each in both]
                trees = small_tree(before.data), small_tree(finished.after.data)
                require_evidence(*trees, earlier, before.schedules, finished.step)
        return assembled(finished.state, rewound(tree, finished.after))

    def replicas(self, *, on_this_node: bool) -> list[int]:
        """Return this rank and its data-parallel replicas."""
        assert self._exchange is not None
        node = next(each.node for each in self._exchange.replicas if each.rank == self._hooks.rank)
        return [each.rank for each in self._exchange.replicas if each.node == node or not on_this_node]


def entries_of_state(state: State, *, is_first: bool = False) -> Mapping[str, Any]:
    """Return the dict that `state` is or returns. Raises TypeError. is_first: also check its entries."""
    entries = cast("object", state() if callable(state) and not isinstance(state, Mapping) else state)
    if not isinstance(entries, Mapping):
        raise TypeError(f"round.update(step, state) takes the dict that you save, not a {type(entries).__name__}")
    entries = cast("Mapping[str, Any]", entries)
    for name, entry in entries.items() if is_first and entries is state else ():
        if isinstance(entry, Mapping) and "param_groups" in entry:
            raise TypeError(
                f"round.update: {name!r} is an optimizer's state dict, which would not show the update; pass the "
                "optimizer itself, or a function that returns the state"
            )
    return entries
