"""Makes an external validation loader continue after a resume, as `external_loader.py` does for the training loader.

The origin keeps how the first evaluation has begun, and how much it has read. Before the first evaluation of a later
round, a loader that begins with the same batches is caught up by Megatron's count of consumed validation samples.
That precedes the evaluation's callbacks, so a position that they set stays in effect.

A loader that the script resets for each evaluation begins with the same batches too. Two evaluations in a row show
whether that is so. Until then, only Python's own iterators are caught up, such as generators, which have no reset.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any, cast

from msgspec.structs import replace

from .....protocol.patching.patches import Patches, argument
from .....worker_runtime import Round
from ...rerun_state_machine import ORIGINAL
from ...settings import warn_once
from ..collectives import first_of_any_rank, from_rank_zero, gathered
from ..framework import Framework
from ..origin import FirstBatches, FirstEvaluation, Origin
from .catch_up import ReadAhead, batch_limit_s, catch_up, outcome_of, read_ahead
from .first_batches import BeginningRecorder, can_be_recognized, find_beginning, identity_of, repeats

EVALUATE = "evaluate_and_print_results"
"""The function that runs one evaluation with its callbacks. Its `prefix` names `TEST_SET` for the test data."""
TEST_SET = "test set"
REMEDY = "let the loader skip Megatron's consumed_valid_samples itself"
OWN_ITERATORS = ("builtins", "itertools")


class ValidationLoaders:
    """The validation iterators of one rank. Only rank 0 knows `Origin.first_evaluation`."""

    def __init__(self, round: Round, framework: Framework, origin: Origin) -> None:
        self._round = round
        self._framework = framework
        self._origin = origin
        self._sources: list[Any] = []
        self._has_begun = False
        self._is_broken = False
        self._recorder: BeginningRecorder | None = None
        self._beginning: FirstBatches | None = None
        self._batches = 0
        """How many batches the current evaluation has taken from the first iterator."""
        self._firsts: list[int | None] = []
        """The first batch of each of this round's first two evaluations."""

    def connect(self, patches: Patches, loop: object) -> None:
        config: Any = self._framework.config
        reads_all = getattr(getattr(config, "validation", None), "full_validation", False)
        if hasattr(loop, EVALUATE) and not reads_all:
            patches.wrap(loop, EVALUATE, self._evaluate, also_in=("megatron",))

    def add(self, validation: Any, training: list[Any]) -> None:
        """Follow an iterator or nested lists of them, unless a read from one would take a batch from `training`."""
        if isinstance(validation, list):
            for each in cast("list[object]", validation):
                self.add(each, training)
        elif validation is not None and all(validation.iterable is not each.iterable for each in training):
            self._sources.append(validation)

    def _evaluate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if TEST_SET in str(argument(original, "prefix", args, kwargs)):
            return original(*args, **kwargs)
        consumed = self._framework.consumed_validation_samples
        if not self._has_begun:
            self._has_begun = True
            if not self._set_position(consumed):
                self._recorder = BeginningRecorder(self._keep_beginning, self._framework.step, consumed)
        if self._is_broken:
            return None
        self._batches = 0
        with Patches() as patches:
            if len(self._firsts) < 2:
                patches.wrap(import_module(ORIGINAL).RerunDataIterator, "__next__", self._read_microbatch)
            result = original(*args, **kwargs)
        self._end_evaluation(self._framework.consumed_validation_samples - consumed)
        return result

    # ---- before the round's first evaluation ----------------------------------------------------------------------

    def _set_position(self, consumed: int) -> bool:
        """Catch the loaders up if they have started over. Return False if they may be at the start of other data."""
        known = from_rank_zero(lambda: self._origin.first_evaluation)
        if known is None or consumed <= known.samples_before or not can_be_recognized(known.beginning):
            return False
        if not from_rank_zero(lambda: self._is_never_reset(known)):
            return True
        loaders = read_ahead(self._sources)
        with self._round.pause(max=batch_limit_s(self._round)):
            has_started_over = self._recognize(known.beginning, loaders)
        if has_started_over:
            count = (consumed - known.samples_before) * known.batches // known.samples
            catch_up(self._round, loaders, count, f"To resume faster, {REMEDY}", is_validation=True)
        self._release(loaders)
        return has_started_over

    def _is_never_reset(self, known: FirstEvaluation) -> bool:
        if known.is_reset is not None:
            return not known.is_reset
        if self._sources and type(self._sources[0].iterable).__module__ in OWN_ITERATORS:
            return True
        doubt = "perdure cannot tell whether the external validation loader continues after a resume"
        why = "it has not seen two evaluations in a row"
        warn_once(self._round, f"{doubt}, because {why}. If it starts over, {REMEDY}")
        return False

    def _recognize(self, beginning: FirstBatches, loaders: list[ReadAhead]) -> bool:
        for loader in loaders:
            loader.peek(1)
        firsts = gathered([loader.seen[0] if loader.seen else None for loader in loaders])
        of_all = {first for of_rank in firsts for first in of_rank}
        if not firsts[0] or find_beginning([beginning], firsts[0][0], of_all) is None:
            return False
        for loader in loaders:
            loader.peek(len(beginning.hashes))
        return from_rank_zero(lambda: repeats(beginning, loaders[0].seen))

    def _release(self, loaders: list[ReadAhead]) -> None:
        """Leave the loaders to the evaluations, or switch those off if the reads have used a loader up."""
        problem = None
        for loader in loaders:
            loader.forget_draws()  # steps may run before a waiting batch is taken
            if loader.error is None:
                loader.withdraw()
            elif loader.seen or (self._round.rank == 0 and loader.is_generator):
                problem = outcome_of(loader.error)
            elif not loader.is_generator:  # a callback may yet prepare it
                loader.error = None
                loader.withdraw()
        if problem := first_of_any_rank(problem):
            self._is_broken = True
            warn_once(
                self._round,
                f"the training continues without evaluations until its next resume, because the external validation "
                f"loader has {problem} on the way to its position. Check the loader's data, or {REMEDY}",
            )

    # ---- the round's first two evaluations ------------------------------------------------------------------------

    def _read_microbatch(self, original: Callable[[object], object], iterator: Any) -> object:
        batch = original(iterator)
        if iterator not in self._sources:
            return batch
        source = self._sources.index(iterator)
        if self._recorder is not None:
            self._recorder.note(source, batch)
        if source == 0:
            if not self._batches:
                self._firsts.append(identity_of(batch))
            self._batches += 1
        return batch

    def _keep_beginning(self, beginning: FirstBatches) -> None:
        self._beginning = beginning

    def _end_evaluation(self, samples: int) -> None:
        known = self._origin.first_evaluation
        if self._recorder is not None:
            self._recorder.end_step()
            self._recorder = None
            if self._beginning is not None and samples > 0:
                is_reset = None if known is None else known.is_reset
                known = FirstEvaluation(self._beginning, self._batches, samples, is_reset)
        if known is not None and len(self._firsts) == 2:
            known = replace(known, is_reset=self._firsts[0] == self._firsts[1])
        self._origin.first_evaluation = known
