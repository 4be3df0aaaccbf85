"""Makes an external loader continue after a resume, because Megatron leaves its position to the loader itself.

Before the first step, the ranks decide together:

1. A loader whose state the framework has restored is not touched.
2. A loader that begins with the same batches as before has started over (`first_batches.py`). So has a loader that
   reports that itself, if the checkpoint knows no batches. It is caught up by the count of consumed samples.
3. Any other loader is left alone. The round records its beginning, because it may be the start of other data.

That happens as late as possible, because the script's callbacks may set the position: just before `train_step`, or
before a skipped step, which reads batches too. The check of the resume also gets each batch that a step takes.

Megatron puts each loader into a `RerunDataIterator`. The patch is in that class, so the script sees its own objects.
"""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from math import ceil
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from .....protocol.patching.patches import Call, Patches
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from ...data_order import read_origin_of_step
from ...rerun_state_machine import ORIGINAL
from ...settings import warn_once
from ..collectives import from_rank_zero, gathered
from ..framework import Framework
from ..origin import FirstBatches, Origin, is_evaluation
from .catch_up import ReadAhead, catch_up, read_ahead
from .first_batches import BeginningRecorder, beginnings_before, can_be_recognized, find_beginning, repeats
from .loading import CheckpointLoad
from .validation_loader import ValidationLoaders

BUILD_ITERATORS = "build_train_valid_test_data_iterators"
"""Returns the training, validation and test iterators. Megatron-LM calls it for each virtual stage."""
BEGIN_ITERATION = "update_num_microbatches"
"""The function to which each iteration of the training loop first passes the count of consumed samples."""
CALCULATOR = "megatron.core.num_microbatches_calculator"


def follow_external_loader(
    patches: Patches,
    round: Round,
    framework: Framework,
    load: CheckpointLoad,
    builder: object,
    loop: object,
    *,
    remedy: str,
    is_at_beginning: Callable[[object], bool] = lambda loader: False,
) -> None:
    """Follow the training and validation iterators of this round, if the loader turns out to be external.

    builder, loop: the modules with the functions `BUILD_ITERATORS`, and `BEGIN_ITERATION` and `train_step`.
    remedy: how the user makes a loader continue in this framework.
    is_at_beginning: whether a loader is known to be at the start of its data.
    """
    loaders: _Loaders | None = None

    def build(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal loaders
        iterators = original(*args, **kwargs)
        config: Any = framework.config
        if getattr(config.dataset, "dataloader_type", None) != "external" or is_evaluation(config):
            return iterators
        current_check().has_external_loader = True
        if loaders is None:
            loaders = _Loaders(round, framework, load, remedy, is_at_beginning)
            loaders.connect(patches, loop)
        loaders.add(iterators[0], iterators[1])
        return iterators

    if hasattr(builder, BUILD_ITERATORS):
        patches.wrap(builder, BUILD_ITERATORS, build)


class _Evidence(NamedTuple):
    """What rank 0 knows about the loader of a resume before any batch is read.

    known: the beginnings by which a loader that has started over can be recognized.
    admitted: the loader's beginning, if the loader itself reports that it is there.
    """

    is_restored: bool = False
    known: tuple[FirstBatches, ...] = ()
    admitted: FirstBatches | None = None


class _Loaders:
    """The training iterators of one rank. A rerun's batches count only once."""

    def __init__(
        self,
        round: Round,
        framework: Framework,
        load: CheckpointLoad,
        remedy: str,
        is_at_beginning: Callable[[object], bool],
    ) -> None:
        self._round = round
        self._framework = framework
        self._load = load
        self._remedy = remedy
        self._is_at_beginning = is_at_beginning
        self._step = framework.step
        self._sources: list[Any] = []
        self._until_loop = Patches()
        self._is_restored = False
        self._consumed: int | None = None
        """The count of consumed samples at the round's first iteration."""
        self._has_begun = False
        self._read_ahead: list[ReadAhead] = []
        self._is_in_step = False
        self._recorder: BeginningRecorder | None = None
        self._validation = ValidationLoaders(round, framework, load.origin)
        if (own := load.own_checkpoint) is not None:  # now, because a save may precede the loop
            self._keep_beginnings(*beginnings_before(self._step, own.origin))
            self._keep_evaluation(own.origin)

    def connect(self, patches: Patches, loop: object) -> None:
        patches.enter_context(self._until_loop)
        patches.wrap(import_module(ORIGINAL).RerunDataIterator, "__next__", self._read_microbatch)
        patches.wrap(loop, "train_step", self._run_step)
        patches.intercept(loop, BEGIN_ITERATION, self._begin_iteration)
        self._validation.connect(patches, loop)

    def add(self, training: Any, validation: Any) -> None:
        """Follow the iterators. Each may be a list with one for each virtual stage, and a rank may have none."""
        if isinstance(training, list):
            self._sources += cast("list[object]", training)
        elif training is not None:
            self._sources.append(training)
            loader = training.iterable
            if hasattr(loader, "restore_state") and hasattr(loader, "__dict__"):
                self._until_loop.intercept(loader, "restore_state", self._note_restore)
        self._validation.add(validation, self._sources)

    def _note_restore(self, call: Call) -> None:
        """A standby checkpoint has None as the state of a loader that had none at that time."""
        self._is_restored = call.get(0, "state") is not None

    def _keep_beginnings(self, first: FirstBatches | None = None, resumed: FirstBatches | None = None) -> None:
        self._load.origin.first_batches = first
        self._load.origin.resumed_batches = resumed

    def _keep_evaluation(self, saved: Origin | None) -> None:
        if saved is not None and self._load.origin.first_evaluation is None:
            self._load.origin.first_evaluation = saved.first_evaluation

    # ---- before the first step ------------------------------------------------------------------------------------

    def _begin_iteration(self, call: Call) -> None:
        if self._consumed is not None:
            return
        self._consumed = int(call.get(0, "consumed_samples"))
        self._until_loop.close()
        skipped = getattr(self._framework.config.train, "iterations_to_skip", ())
        if self._step + 1 in skipped:
            self._begin()

    def _begin(self) -> None:
        consumed = self._consumed
        if self._has_begun or consumed is None:
            return
        self._has_begun = True
        if self._step and self._continues_data() and self._set_position(consumed):
            return
        first = self._load.origin.first_batches
        keep = self._keep_beginnings if first is None else partial(self._keep_beginnings, first)
        self._recorder = BeginningRecorder(keep, self._step, consumed)

    def _continues_data(self) -> bool:
        """Whether the steps before this round have read from the same loader, according to the options."""
        load = self._load
        if load.own_checkpoint is not None:
            return True
        if load.chosen is not None or load.origin.call:  # another call of `pretrain()` has its own loader
            return False
        config: Any = self._framework.config
        return getattr(config.dataset, "dataloader_load", None) != ""  # Bridge's way to ask for a new start

    def _set_position(self, consumed: int) -> bool:
        """Catch the loaders up if they have started over. Return whether their position is known to be right."""
        saved = self._saved_origin() if self._round.rank == 0 else None
        self._keep_evaluation(saved)
        evidence = from_rank_zero(lambda: self._collect_evidence(saved))
        if evidence.is_restored:
            return True
        if not evidence.known and evidence.admitted is None:
            self._warn("the checkpoint knows no batches by which its beginning could be recognized")
            return False
        loaders = read_ahead(self._sources)
        self._read_ahead = loaders
        beginning = self._recognize(evidence.known, loaders) if evidence.known else evidence.admitted
        if beginning is None:
            if evidence.admitted is not None:
                self._warn("it is at its beginning, but has other batches there than before")
            elif saved is not None and not _has_same_batches(saved, self._load.origin):
                self._warn("the size of its batches or the number of its replicas has changed")
            return False
        catch_up(self._round, loaders, _batches_since(beginning, self._step, consumed), self._advice())
        if self._load.origin.first_batches is None and beginning.hashes:  # after a load from another directory
            self._keep_beginnings(beginning)
        return True

    def _saved_origin(self) -> Origin | None:
        if (own := self._load.own_checkpoint) is not None:
            return own.origin
        return read_origin_of_step(self._framework.config.checkpoint.load, self._step)

    def _collect_evidence(self, saved: Origin | None) -> _Evidence:
        if self._is_restored:
            return _Evidence(is_restored=True)
        if not self._sources or self._sources[0].iterable is None:
            return _Evidence()
        known = tuple(filter(can_be_recognized, beginnings_before(self._step, saved)))
        admitted = None
        if self._is_at_beginning(self._sources[0].iterable):
            admitted = FirstBatches(0 if saved is None else saved.first_step, ())
        return _Evidence(known=known, admitted=admitted)

    def _recognize(self, known: tuple[FirstBatches, ...], loaders: list[ReadAhead]) -> FirstBatches | None:
        """Return the beginning at which the loaders are, if any. This is a collective call."""
        for loader in loaders:
            loader.peek(1)
        firsts = gathered([loader.seen[0] if loader.seen else None for loader in loaders])
        beginning = find_beginning(known, firsts[0][0], {first for of_rank in firsts for first in of_rank})
        if beginning is None:
            if any(each.hashes[0] == firsts[0][0] for each in known):
                self._warn("rank 0 begins with the same batch as before, but another rank does not")
            return None
        for loader in loaders:
            loader.peek(max(len(beginning.hashes), 2))
        has_started_over = from_rank_zero(lambda: repeats(beginning, loaders[0].seen))
        return beginning if has_started_over else None

    def _advice(self) -> str:
        is_saved = len(self._sources) == 1 and hasattr(self._sources[0].iterable, "save_state")
        if is_saved and self._framework.restores_loader:
            return "The next checkpoints hold the loader's state, so their resumes are faster"
        return f"To resume faster, {self._remedy}"

    def _warn(self, why: str) -> None:
        doubt = f"perdure cannot tell whether the external loader continues after a resume, because {why}"
        warn_once(self._round, f"{doubt}. If it starts over, {self._remedy}")

    # ---- the steps ------------------------------------------------------------------------------------------------

    def _run_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._begin()
        self._withdraw()
        self._is_in_step = True
        try:
            result = original(*args, **kwargs)
        finally:
            self._is_in_step = False
        self._withdraw()
        if self._recorder is not None:
            self._recorder.end_step()
        return result

    def _withdraw(self) -> None:
        self._read_ahead = [loader for loader in self._read_ahead if not loader.withdraw()]

    def _read_microbatch(self, original: Callable[[object], object], iterator: Any) -> object:
        batch = original(iterator)
        if iterator not in self._sources or iterator.replaying or current_check().is_in_rerun:
            return batch
        source = self._sources.index(iterator)
        if self._is_in_step:  # a skipped step reads its batches too, but has no record
            current_check().note_taken(source, batch)
        if self._recorder is not None:
            self._recorder.note(source, batch)
        return batch


def _has_same_batches(saved: Origin, current: Origin) -> bool:
    """Whether both jobs divide their samples into the same microbatches, as far as that is recorded."""
    if saved.split is None or current.split is None:
        return True
    return replace(saved.split, world_size=0) == replace(current.split, world_size=0)


def _batches_since(beginning: FirstBatches, step: int, consumed: int) -> int:
    """Return how many microbatches each replica has taken since `beginning`. Their size is the same in a ramp-up."""
    calculator = import_module(CALCULATOR)
    batch_size: int = calculator.get_current_running_global_batch_size()
    if beginning.samples is not None:
        samples = consumed - beginning.samples
    elif beginning.step:
        samples = min(consumed, (step - beginning.step) * batch_size)
    else:
        samples = consumed
    return ceil(samples / (batch_size // calculator.get_num_microbatches()))
