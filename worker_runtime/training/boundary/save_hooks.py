"""Finds out whether the user's code for saving changes a parameter, as a hook that merges an adapter does.

Standby checkpoints run that code at steps that measured times choose, so such a training would not be reproducible.

Rules:
1. The parameters are hashed around saves that happen anyway, so no hook runs for this check alone. Their version
   counters would miss a write through `.data`, and would count weights that are swapped out and back.
2. Only the first saves of a round are checked, and only if they run code of the user's.
3. A change is stored with the training, because a resumed round stages a standby checkpoint before it saves.
4. Each rank only votes, because a hook may act on rank 0 alone.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from inspect import unwrap
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ....checkpoint_io.saving.standby_interval import HookEffect
from ....protocol.optional.switches import STANDBYS
from ...rank.failure import is_user_code
from ...rank.rescue.watching import hash_separately
from ...rank.round import Round
from ..checkpointer import checkpointer_of
from ..job_requests import report_warning
from ..small_files import has_flag, set_flag

FLAG = "saving changes a parameter"
CHECKED_STANDBYS = 2
"""The measured cost of standby checkpoints leaves out this many at the start of a round."""
_METHODS = ("state_dict", "get_extra_state", "_save_to_state_dict")
_REGISTRIES = (
    "_state_dict_pre_hooks",
    "_state_dict_hooks",
    "_optimizer_state_dict_pre_hooks",
    "_optimizer_state_dict_post_hooks",
)

_Hashes = dict[tuple[int, int], int]
"""By the ID and the size of each parameter. FSDP changes one of those if a save makes it reshard."""


class SaveHooks:
    """The user's code for saving, on one rank in one round."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._modules: list[nn.Module] = []
        """Empty if there is nothing left to check."""
        self._unannounced: list[str] = []
        """The names of the hooks, until the warning about them."""
        self._before: _Hashes | None = None
        self._standby_count = 0
        self._is_last_check = False

    @STANDBYS.local()
    def watch(self, objects: Iterable[object], framework_hooks: Sequence[object] = ()) -> None:
        """Find the user's code, before the first step.

        objects: the modules, optimizers and other objects that are saved.
        framework_hooks: the functions that the framework calls for each checkpoint.
        """
        round = self._round
        objects = list(objects)
        modules = [owner for owner in objects if isinstance(owner, nn.Module)]
        owners = [*objects, *(layer for module in modules for layer in module.modules())]
        hooks = [*framework_hooks, *filter(_is_users, _registered_hooks(owners))]
        self._unannounced = sorted({_name_of(hook) for hook in hooks})
        if not round.supervised or round.settings.standby_interval != "auto" or not modules:
            return
        if not hooks and not any(map(_is_users, _methods_of(owners))):
            return
        if round.resume is not None and has_flag(FLAG):
            self._vote(HookEffect.CHANGES_PARAMETER)
            return
        self._modules = modules
        if hooks and round.resume is None:
            self._vote(HookEffect.UNKNOWN)

    @STANDBYS.local()
    def before_save(self, *, is_trial: bool) -> None:
        """Note that the state is about to be built. is_trial: only to check that it can be saved."""
        if self._modules:
            self._before = self._hashes()
            self._is_last_check = not is_trial

    def standby_state(self, state_of: Callable[[], Mapping[str, Any]]) -> Mapping[str, Any]:
        """Build the state for a standby checkpoint."""
        if self._unannounced:
            report_warning(
                f"standby checkpoints run {', '.join(self._unannounced)} at further steps between the checkpoints; "
                "if that exports, uploads or changes anything, set standby_interval = off"
            )
            self._unannounced = []
        self._standby_count += 1
        if self._modules and self._standby_count <= CHECKED_STANDBYS:
            with STANDBYS:
                self._before = self._hashes()
        return state_of()

    @STANDBYS.local()
    def compare(self) -> None:
        """Conclude the check of a save, if there has been one. Call this before the training continues."""
        before = self._before
        if before is None:
            return
        self._before = None
        after = self._hashes()
        has_changed = any(before[key] != after[key] for key in before.keys() & after.keys())
        if has_changed:
            self._vote(HookEffect.CHANGES_PARAMETER)
            with self._round.pause(max=self._round.settings.save_timeout):
                set_flag(FLAG)
        else:
            self._vote(HookEffect.NONE)
        if has_changed or self._is_last_check:
            self.close()

    def close(self) -> None:
        """Check no further save, and drop the references to the model."""
        self._modules = []
        self._before = None

    def _vote(self, effect: HookEffect) -> None:
        checkpointer_of(self._round).note_hook_effect(effect)

    def _hashes(self) -> _Hashes:
        parameters: dict[tuple[int, int], nn.Parameter] = {}
        for module in self._modules:
            for parameter in module.parameters():
                if not nn.parameter.is_lazy(parameter):
                    parameters[id(parameter), parameter.numel()] = parameter
        with self._round.pause(max=self._round.settings.save_timeout):
            hashes = hash_separately(list(parameters.values()))
        return dict(zip(parameters, hashes, strict=True))


def _registered_hooks(owners: Iterable[object]) -> Iterator[object]:
    for owner in owners:
        if isinstance(owner, nn.Module | Optimizer):
            for registry in _REGISTRIES:
                yield from vars(owner).get(registry, {}).values()


def _methods_of(owners: Iterable[object]) -> Iterator[object]:
    for kind in {type(owner) for owner in owners}:
        for name in _METHODS:
            yield getattr(kind, name, None)


def _function_of(hook: Any) -> Any:
    """Look through `functools.partial` and decorators."""
    return unwrap(getattr(hook, "func", hook))


def _is_users(hook: object) -> bool:
    code = getattr(_function_of(hook), "__code__", None)
    return code is not None and is_user_code(code)


def _name_of(hook: object) -> str:
    return getattr(_function_of(hook), "__qualname__", type(hook).__name__)
