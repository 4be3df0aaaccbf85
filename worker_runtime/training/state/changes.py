"""`Changes`: the entry of a state that holds what training has changed in the other entries beyond their state dicts.

`worker_runtime/training/walk/` finds, records and applies the changes. This module connects that to the round: it logs
what cannot come back when a save first sees it, and passes what a resume lacks to the check of that resume, as a doubt.

Much is set up lazily: a script adds its hooks in its first step, and a dataset opens its files. A change that the first
step seems to repeat is never a reason to refuse. It stays a doubt, because a name or a length proves nothing.
"""

import json
import warnings
import weakref
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer
from xxhash import xxh32_intdigest

from ....checkpoint_io.format.names import named
from ....checkpoint_io.state.garbage import collection_paused
from ....checkpoint_io.state.kinds import LateState, entries_of, objects_in, refuse_endless_entries
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import (
    MISSING,
    Form,
    Keeper,
    Node,
    Part,
    class_of,
    is_a,
    is_leaf,
    is_same,
    own_dict,
)
from ....checkpoint_io.state.objects.process import ADAPTER_FIELDS, LocalFields, Locality
from ....checkpoint_io.state.objects.slots import slots_of
from ....checkpoint_io.state.options import APPLY, InitialValues, dict_options, listed, override
from ....checkpoint_io.state.values import unpacked
from ....protocol.optional.switches import STATE_SEARCH
from ....protocol.settings import Settings
from ...rank.process_hooks import current_round
from ...rank.round import Round, scope_of
from ...resume_check.check import Doubt, current_check
from ...resume_check.lost_changes import LostChange, describe_outcome, refuses_doubts
from ..checkpointer import checkpointer_of
from ..data.resizing import is_later_job, is_resized
from ..job_requests import report_inexact_resumes
from ..walk.failures import empty_record
from ..walk.lazy_setup import without_lazy_setup
from ..walk.presence import Presence, presence_of
from ..walk.record import Aspect, Record, Severity, UnsavedChange, read_record
from ..walk.recording import Recorded, Recorder
from ..walk.restoring import Restoration, can_restore
from ..walk.survivors import Undo, undo, undos_of
from ..walk.tracker import Tracker
from .doubts import doubt_earlier_resume, has_unsaved_state, note_failed_search, note_lost_change
from .restored_numbers import RestoredNumbers
from .torch_options import TorchOptions
from .variables import PassedVariables

__all__ = ["Changes", "InitialValues", "LocalFields", "changes_of", "dict_options"]

THOROUGH_SNAPSHOTS = 3
"""In this many snapshots of a round, everything is compared, to learn what the later ones must follow."""
_UNDOS = "undos of changes"
_KNOWN = "changes"
_KNOWN_ENTRIES = 8
OPTIONAL_INTERNALS = ("_last_lr",)
_RATE_KEYS = frozenset({"lr", "initial_lr", "max_lr", "min_lr", "base_lrs", *OPTIONAL_INTERNALS})
"""Where an optimizer and its scheduler keep copies of one learning rate. These names only select the advice."""
_CHANGE_RATE = "to change the learning rate and keep its schedule, see docs/training.md#a-lower-learning-rate"
_SHOWN = 5


class Changes(LateState):
    """What training changes in `entries` from now on, as a further entry of their state.

    Create it once per round, when the objects are built and before anything is restored into them. A checkpointer
    saves and restores it around the other entries. An adapter uses `FrameworkChanges`.
    """

    def __init__(
        self,
        entries: Mapping[str, Any],
        *,
        local: LocalFields | None = None,
        at_boundary: bool = False,
    ) -> None:
        """local: the classes and attributes of a framework that belong to the process.
        at_boundary: see `Recorder`.
        """
        refuse_endless_entries(entries)
        ADAPTER_FIELDS.update(local or {})
        self._tracker = Tracker(Locality(local))
        self._recorder = Recorder(self._tracker)
        self._recorder.at_boundary = at_boundary
        self.at_boundary = at_boundary
        self._restoration: Restoration | None = None
        self._numbers: RestoredNumbers
        self._snapshots = 0
        self.variables: PassedVariables | None = None
        """The script's variables that hold the entries, if a script has passed them."""
        self._pending: list[UnsavedChange] = []
        """The unsaved changes of the restored checkpoint that the first step may still repeat."""
        self._inherited: list[UnsavedChange] = []
        """Those that the set-up has repeated. Another set-up may not, so later checkpoints list them too."""
        self._reported = set[str]()
        self._checkpoint_lacks = set[str]()
        self._is_checkpoint_complete = not STATE_SEARCH.is_off
        self._record_lacks: list[UnsavedChange] = []
        self._settings = Settings(inexact_data="allow")  # outside a job, a lost change causes only a warning
        self.options = TorchOptions()
        self._follow_round()
        self._built: dict[str, int] = {}
        self._stored_built = _packed(self._built)
        self.watch(entries)

    def _follow_round(self) -> None:
        """Undo the previous round's changes to the objects that have outlived it."""
        round = current_round()
        if round is not None:
            self._settings = round.settings
            kept = scope_of(round).kept
            with self._tracker.guard:
                undo(kept.get(_UNDOS, []))
            kept.pop(_UNDOS, None)  # only now, because an interrupt may end the round at any statement
            known = _of_round(round)
            if known:
                self.options = known[0].options
            else:
                scope_of(round).push(partial(_undo_after_fault, self.options))
            known.append(self)

    @property
    def graph(self) -> Graph:
        return self._tracker.graph

    @property
    def recorder(self) -> Recorder:
        return self._recorder

    @STATE_SEARCH.tolerant(default=())
    def undos(self) -> list[Undo]:
        return undos_of(self._tracker, self._recorder.lazily_filled())

    @collection_paused()
    def watch(self, entries: Mapping[str, Any], keeper: Keeper = Keeper.CHECKPOINT, part: Part = Part.OTHER) -> None:
        """Take further entries as built, or other objects in place of earlier ones."""
        names = len(self.graph.roots)
        with self._tracker.guard:  # even if the search is off, because an earlier checkpoint's record needs the graph
            self._tracker.watch(entries, keeper, part)
            if len(self.graph.roots) > names:
                values = {name: value for name, _, _, value in self._built_values()} | self._given_rates()
                self._built = {name: _digest(value) for name, value in values.items()} | self._built
                self._stored_built = _packed(self._built)

    def is_for(self, entries: Mapping[str, Any]) -> bool:
        """Return whether this entry knows the models and optimizers in `entries`, or else any of the entries."""
        graph = self.graph
        trained = [found for _, found in objects_in(entries) if isinstance(found, nn.Module | Optimizer)]
        if not trained:
            return any(graph.node_of(entry) is not None for entry in entries.values())
        roots = ((name, root.value) for name, root in graph.roots.items() if is_a(root.value, nn.Module | Optimizer))
        is_replaced = any(entries.get(name, value) is not value for name, value in roots)
        return graph.node_of(trained[0]) is not None and not is_replaced

    # ---- saving ---------------------------------------------------------------------------------------------------

    def state_dict_beside(self, saved: object, *, is_quick: bool = False) -> dict[str, Any]:
        recorded = self._search(saved, is_quick=is_quick)
        if not is_quick:
            self._is_checkpoint_complete = recorded is not None
        if recorded is None:
            recorded = Recorded(empty_record(), {})
        return {
            self.RECORD: recorded.record.stored(),
            "built": self._stored_built,
            "tensors": recorded.tensors,
            "options": self.options.stored(),
        }

    @STATE_SEARCH.local()
    def _search(self, saved: object, *, is_quick: bool) -> Recorded:
        self._snapshots += is_quick
        is_thorough = not is_quick or self._snapshots <= THOROUGH_SNAPSHOTS
        record, tensors = self._recorder.record(saved, is_quick=is_quick, is_thorough=is_thorough)
        record.unsaved_changes.extend(self._rebound(saved))
        self._report(record.unsaved_changes)
        self._record_lacks = list(record.unsaved_changes)
        if is_thorough:
            self._checkpoint_lacks = {unsaved.name for unsaved in record.unsaved_changes}
        known = {(unsaved.path, unsaved.name) for unsaved in record.unsaved_changes}
        carried = [*self._pending, *self._with_presence(self._inherited, Presence.PRESENT)]
        record.unsaved_changes.extend(unsaved for unsaved in carried if (unsaved.path, unsaved.name) not in known)
        return Recorded(record, tensors)

    def _rebound(self, saved: Any) -> Iterator[UnsavedChange]:
        """A loop's own state cannot get other entries, whereas a script may replace those of `exact_state`."""
        if self.variables is None:
            return
        replaced: Mapping[str, Any] = {}
        if not self.at_boundary:
            replaced = entries_of(saved)
        for name, variable in self.variables.rebound(replaced).items():
            why = f"was passed by name, and training has since assigned another object to the variable {variable}"
            fix = f"keep it in a dict, as in carried = {{{name!r}: {variable}}}, and pass and use that dict"
            severity = Severity.WARNING
            if name in self.variables.with_tensors:
                severity = Severity.STRUCTURE
            yield UnsavedChange(name, Aspect.VARIABLE, None, name, why, fix, severity.value)

    def _named(self, unsaved_changes: list[UnsavedChange]) -> list[UnsavedChange]:
        """Return the unsaved changes that a resume is not expected to make up for."""
        return [unsaved for unsaved in unsaved_changes if not unsaved.is_quiet]

    def _report(self, unsaved_changes: list[UnsavedChange]) -> None:
        new = [unsaved for unsaved in self._named(unsaved_changes) if unsaved.name not in self._reported]
        if not new:
            return
        self._reported.update(unsaved.name for unsaved in new)
        new.sort(key=lambda unsaved: -unsaved.severity)
        outcome = "may not be exact"
        if new[0].severity > Severity.WARNING:
            outcome = describe_outcome(self._settings)
            report_inexact_resumes(f"no checkpoint holds the change of {new[0].name}")
        _warn(f"{_listed(new)}. A resume that does not repeat such a change {outcome}. To avoid that, {new[0].fix}")
        if has_unsaved_state(new):
            doubt_earlier_resume(_listed(new))

    def find_obstacle(self) -> str | None:
        if STATE_SEARCH.has_failed:
            return self._obstacle_without_search()
        if refuses_doubts(self._settings) and (missing := self._refusable(self._pending)):
            return f"has trained without a change that the resume lacks: {_listed(missing)}"
        new = (
            unsaved
            for unsaved in self._record_lacks
            if unsaved.name not in self._checkpoint_lacks and not unsaved.is_quiet
        )
        critical = next((unsaved for unsaved in new if unsaved.severity > Severity.WARNING), None)
        if critical is not None:  # the latest checkpoint is from before the change, and so resumes exactly
            return f"has made a change that no checkpoint can hold: {critical}"
        path = self._recorder.missed_change()
        if path:
            return f"has changed {path} for the first time since the last checkpoint"
        return None

    def _obstacle_without_search(self) -> str | None:
        if self._is_checkpoint_complete:
            return "has failed in the search for changed state, so only an earlier checkpoint resumes exactly"
        return None

    # ---- restoring ------------------------------------------------------------------------------------------------

    def prepare(self, record: Any) -> None:
        if self._restoration is not None:
            return
        read = read_record(unpacked(record))
        if not can_restore(self._tracker, read):
            note_failed_search()
            return
        round = current_round()
        if round is not None and round.resume is not None and round.resume.world_size != round.world_size:
            read = without_lazy_setup(self.graph, read, is_own=round.rank < round.resume.world_size)
        self._recorder.lazy_setup.inherit(read)
        structural = self._refusable(
            [unsaved for unsaved in read.unsaved_changes if unsaved.severity == Severity.STRUCTURE]
        )
        self._refuse_if_strict(structural)
        if structural:  # the state dicts may not fit, and that error does not name the cause
            _warn(f"restore: not restored: {_listed(structural)}. For an exact resume, {structural[0].fix}")
        self._restoration = self._new_restoration(read)
        self._restoration.prepare()
        self._numbers = RestoredNumbers(self.graph, read)

    def _new_restoration(self, record: Record) -> Restoration:
        return Restoration(self._tracker, record)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            self.prepare(state[self.RECORD])
            self.options.restore(state.get("options"))
        restoration = self._restoration
        self._restoration = None
        if restoration is None:
            return
        with self._numbers.restoring():
            restoration.finish(state["tensors"], is_same_world=not is_resized())
        self._end_restore(restoration, state["built"])

    def _end_restore(self, restoration: Restoration, built: bytes) -> None:
        """Log what differs from the set-up, and leave the unsaved changes to the first step.

        built: the saved digests.
        """
        digests = json.loads(zlib.decompress(built))
        self._note_other_rates(digests)
        self._log_differences(restoration, digests)
        unsaved_changes = restoration.unsaved_changes
        round = current_round()
        with self._tracker.guard:
            self._recorder.followers.begin(self._tracker.scan())
        present = self._with_presence(unsaved_changes, Presence.PRESENT)
        repeated = [unsaved for unsaved in present if unsaved.was != unsaved.now]
        self._inherited = [unsaved._replace(is_quiet=True) for unsaved in repeated]
        self._pending = [unsaved for unsaved in unsaved_changes if unsaved not in repeated]
        self._checkpoint_lacks = {unsaved.name for unsaved in unsaved_changes}
        self._reported |= self._checkpoint_lacks
        if round is None or not round.supervised:
            if doubt := self._doubt(self._pending):
                _warn(f"the restore may not be exact: {doubt.text}")
            return
        current_check().note_doubt(partial(self._doubt, self._pending))
        restorer = checkpointer_of(round).restorer
        if (resume := round.resume) is not None:
            restorer.after_first_step(lambda: self._warn_of_catching_up(resume.step, restorer.latest_step))
        restorer.after_first_step(self.confirm)

    def confirm(self) -> None:
        """Note that the first step of a resume has ended. Raises StateMismatch."""
        with self._tracker.guard:
            self._recorder.note_first_step()
        self._refuse_if_strict(self._refusable(self._pending))
        self._pending = []

    def _with_presence(self, unsaved_changes: list[UnsavedChange], *wanted: Presence) -> list[UnsavedChange]:
        return [unsaved for unsaved in unsaved_changes if presence_of(self._tracker, unsaved) in wanted]

    def _refusable(self, unsaved_changes: list[UnsavedChange]) -> list[UnsavedChange]:
        """Return the unsaved changes that may affect the computation, and that the script has not begun to repeat."""
        return self._with_presence(
            [unsaved for unsaved in unsaved_changes if unsaved.severity > Severity.WARNING], Presence.MISSING
        )

    def _doubt(self, unsaved_changes: list[UnsavedChange]) -> Doubt | None:
        is_lasting = has_unsaved_state(unsaved_changes)
        if refusable := self._refusable(unsaved_changes):
            return lost_change(refusable).doubt(self._settings)._replace(is_lasting=is_lasting)
        if others := self._named(unsaved_changes) or self._with_presence(
            unsaved_changes, Presence.MISSING, Presence.BEGUN
        ):
            return Doubt(_listed(others), is_lasting=is_lasting)
        return None

    def _refuse_if_strict(self, missing: list[UnsavedChange]) -> None:
        if missing and refuses_doubts(self._settings):
            note_lost_change(lost_change(missing))

    # ---- the values of a new launch -------------------------------------------------------------------------------

    @STATE_SEARCH.tolerant()
    def _warn_of_catching_up(self, resumed_step: int, step: int) -> None:
        if names := self._numbers.caught_up(resumed_step, step, is_own_loop=not self.at_boundary):
            _warn(
                f"{named(names)}: restored from the checkpoint, and then changed by as much as in all earlier "
                "steps. If the script catches up after a restore, remove that code, or let it assign the value"
            )

    def _built_values(self) -> Iterator[tuple[str, Node, Any, Any]]:
        """Yield the numbers and texts that a launch may set, and that a state dict or the record may override."""
        for node in self.graph.nodes.values():
            if not node.built or node.place.keeper is not Keeper.STATE_DICT or node.form is Form.SET:
                continue
            if str(class_of(node.value).__module__).startswith("torch.nn."):
                continue
            for key, built in node.built.items():
                if type(built) is not Node and is_leaf(key) and key != "training":
                    yield node.name_of(key), node, key, built

    def _given_rates(self) -> dict[str, float]:
        """Return the rates with which the optimizers were constructed. No scheduler or restore changes those.

        After a search there are none, because the script's next job may find another rate, or skip the search.
        """
        round = current_round()
        if round is not None and scope_of(round).has_searched:
            return {}
        rates: dict[str, float] = {}
        for node in self.graph.nodes.values():
            if not is_a(node.value, Optimizer):
                continue
            defaults = own_dict(node.value).get("defaults")
            rate = entries_of(defaults).get("lr")
            if type(rate) is float:
                rates[f"the learning rate of {node.path}"] = rate
        return rates

    @STATE_SEARCH.tolerant()
    def _note_other_rates(self, saved: Mapping[str, int]) -> None:
        """Let `refuse_other_options` know of the rates that an edited file or a variable has changed."""
        round = current_round()
        if round is None or not scope_of(round).compares_rates:
            return
        if is_resized():  # a rate may derive from the world size
            return
        names = (name for name in self._given_rates() if name in saved and name in self._built)
        scope_of(round).other_options = tuple(name for name in names if saved[name] != self._built[name])

    @STATE_SEARCH.tolerant()
    def _log_differences(self, restoration: Restoration, first: Mapping[str, int]) -> None:
        overridden: list[str] = []
        rates: list[str] = []
        for name, node, key, own in self._built_values():
            if first.get(name, self._built.get(name)) == self._built.get(name):
                continue
            restored = self._present_value(node, key)
            if is_same(own, restored):
                continue
            self._built[name] = first[name]
            if node.place.part is Part.OPTIMIZER and _RATE_KEYS.intersection((key, node.keys[-1])):
                rates.append(override(name, own, restored))
            else:
                overridden.append(override(name, own, restored))
        self._stored_built = _packed(self._built)
        lines: list[str] = []
        if restoration.unknown:
            unknown = named(list(dict.fromkeys(restoration.unknown)))
            lines.append(f"{unknown}: changed by training, but not restored, because the script now builds others")
        if is_later_job():
            lines += listed(rates[:1], _CHANGE_RATE)
            lines += listed(overridden, APPLY)
        for line in lines:
            _warn(f"restore: {line}")

    def _present_value(self, node: Node, key: Any) -> Any:
        """Follow the path again, because a `load_state_dict` may have replaced a container on it."""
        *_, root = self.graph.ancestors(node)
        value = root.value
        for inner in (*node.keys[len(root.keys) :], key):
            value = slots_of(value).get(inner, MISSING)
        if value is MISSING:
            return self.graph.entries(node).get(key, MISSING)
        return value


def _undo_after_fault(options: TorchOptions, kind: object, error: BaseException | None, traceback: object) -> None:
    if error is not None and not isinstance(error, SystemExit):
        options.undo()


def _digest(value: object) -> int:
    return xxh32_intdigest(repr(value).encode(errors="replace"))


def _packed(digests: Mapping[str, int]) -> bytes:
    return zlib.compress(json.dumps(digests).encode())


def lost_change(unsaved_changes: list[UnsavedChange]) -> LostChange:
    return LostChange(_listed(unsaved_changes), f"To continue, {unsaved_changes[0].fix}")


def _listed(unsaved_changes: list[UnsavedChange]) -> str:
    phrases = [str(unsaved) for unsaved in unsaved_changes[:_SHOWN]]
    if len(unsaved_changes) > _SHOWN:
        phrases.append(f"likewise for {len(unsaved_changes) - _SHOWN} more")
    return "; ".join(phrases)


def _warn(text: str) -> None:
    round = current_round()
    if round is None:
        warnings.warn(f"perdure: {text}", RuntimeWarning, stacklevel=2)
    elif round.rank == 0:
        round.log(text, "warning")


_alive: "weakref.WeakSet[Changes]" = weakref.WeakSet()
_latest = deque[Changes](maxlen=1)
"""Outside of a round, nothing else may refer to the latest entry between two calls of `changes_of`."""


def _of_round(round: Round) -> deque[Changes]:
    """Return the latest entries of a round. When it ends, only what undoes their changes is kept."""
    scope = scope_of(round)
    kept = scope.kept

    def end_round() -> None:
        known: Iterable[Changes] = kept.pop(_KNOWN, ())
        kept[_UNDOS] = [*kept.get(_UNDOS, []), *(undo for changes in known for undo in changes.undos())]

    if _KNOWN not in kept:
        scope.callback(end_round)  # first, so that no interrupt leaves a model in `kept`
        kept[_KNOWN] = deque[Changes](maxlen=_KNOWN_ENTRIES)
    return kept[_KNOWN]


def changes_of(entries: Mapping[str, Any]) -> Changes:
    """Return the entry of `exact_state` for these objects. A trainer may build its state again for every checkpoint."""
    round = current_round()
    known: Iterable[Changes] = _alive
    if round is not None:
        known = _of_round(round)
    changes = next((changes for changes in known if not changes.at_boundary and changes.is_for(entries)), None)
    if changes is None:
        changes = Changes(entries)
    changes.watch(entries)
    changes.variables = PassedVariables(entries)
    if round is None:
        _alive.add(changes)
        _latest.append(changes)
    return changes
