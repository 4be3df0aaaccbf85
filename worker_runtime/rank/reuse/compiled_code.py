"""Keeps the code of `torch.compile` for the next round, or discards all of it. This module never imports torch.

Dynamo does not guard what it has evaluated while tracing, such as `dist.get_rank()`, and a graph refers to process
groups by name and may hold a DeviceMesh. So the code is kept only if the rank, the world size and the groups stay the
same, and the last round had no mesh. A round's groups are not known in advance, so each is compared when it is created.

The code is also discarded where keeping it could do harm for another reason: see `_is_safe_to_keep`.

The keys of torch's on-disk caches lack the rank, so it is added, together with the world size. Nothing else is added,
and thus a new process with the same rank finds what its predecessor has compiled. `CodeCopying` extends that to other
nodes.
"""

import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from ....protocol.host.notes import Note
from ....protocol.host.versions import untested_torch
from ....protocol.messages.agent_rank import Enter
from ....protocol.optional.switches import COMPILED_CODE
from ....protocol.patching.patches import Call, Patches, ignored
from ...collectives.backends import C10D
from ...collectives.compilations import LISTENERS

if TYPE_CHECKING:
    from ..compile_cache.copier import Copier

COPIER = "perdure.worker_runtime.rank.compile_cache.copier:Copier"

DYNAMO = "torch._dynamo"
COMPILER_CONFIG = "torch.compiler.config"

OPTIONAL_INTERNALS = ("_sync_decision_cross_ranks",)

COMPILING_TOGETHER = {
    "torch._dynamo.config": "enable_compiler_collectives",
    "torch._functorch.config": "_sync_decision_cross_ranks",
    "torch._inductor.config": "distributed_max_autotune_gemm",
}
"""The options with which a rank that compiles waits for all other ranks to do so."""


class CompiledCode:
    """The compiled code of this process."""

    def __init__(self) -> None:
        self._patches = Patches()
        self._tag = Patches()
        self._groups: dict[str, tuple[int, int]] = {}
        """This process's rank in each group that the code may refer to, and the group's size. By the group's name."""

    def watch(self) -> None:
        """Compare new process groups with those of earlier rounds, until `unwatch`."""
        self._patches.when_imported(C10D, self._watch_groups)

    def unwatch(self) -> None:
        self._patches.close()
        self._tag.close()

    def begin_round(self, *, is_still_valid: bool) -> None:
        """Keep or discard the code. `is_still_valid`: the rank and world size are the same, and there was no mesh."""
        if not is_still_valid or not _is_safe_to_keep():
            self._groups.clear()
            _discard()

    def tag(self, rank: int, world_size: int) -> None:
        """Add the rank to the keys of torch's on-disk caches, now or when the training function imports torch."""

        def add_rank(config: Any) -> None:
            users_tag = config.cache_key_tag
            self._tag.callback(setattr, config, "cache_key_tag", users_tag)
            config.cache_key_tag = f"{users_tag} rank {rank} of {world_size}"

        self._tag.close()
        self._tag.when_imported(COMPILER_CONFIG, add_rank)

    def _watch_groups(self, c10d: Any) -> None:
        if hasattr(c10d, "_register_process_group"):
            self._patches.intercept(c10d, "_register_process_group", self._compare_group)

    def _compare_group(self, call: Call) -> None:
        name = call.get(0, "group_name")
        group = call.get(1, "group")
        place = (group.rank(), group.size())
        if self._groups.get(name, place) != place:
            _discard()
        self._groups[name] = place


class CodeCopying:
    """The entry into `compile_cache/`, which a process that never compiles does not import."""

    def __init__(self) -> None:
        self._copier: Copier | None = None
        self._pid = 0
        self._place: tuple[str, int, int] | None = None
        """The run directory, the rank and the world size. None if no code is copied."""
        self._warn: Callable[[str], None] = ignored
        self._note: Note = ignored

    @contextmanager
    def during(self, enter: Enter, warn: Callable[[str], None], note: Note = ignored) -> Generator[None]:
        """Load and store the code of the compilations in a round."""
        run_dir = os.environ.get("PERDURE_RUN_DIR")
        place = None
        if run_dir and enter.settings.copy_compiled_code:
            place = (run_dir, enter.rank, enter.world_size)
        if self._copier is not None and place != self._place:
            with COMPILED_CODE:
                self._copier.leave_rank()
        self._place = place
        self._pid = os.getpid()
        self._warn = warn
        self._note = note
        try:
            LISTENERS.add(self)
            yield
        finally:
            LISTENERS.discard(self)

    @COMPILED_CODE.local()
    def begin_compilation(self) -> None:
        if self._place is None or os.getpid() != self._pid:
            return
        copier: Copier = self._copier or resolve_name(COPIER)(self._send_warning)
        self._copier = copier
        copier.begin_compilation(*self._place, note=self._note)

    @COMPILED_CODE.local()
    def end_compilation(self) -> None:
        if self._copier is not None and os.getpid() == self._pid:
            self._copier.end_compilation()

    def _send_warning(self, text: str) -> None:
        self._warn(text)  # each resilient function has its own link to the agent


CODE_COPYING = CodeCopying()


def _most_compilations() -> int:
    """Return the most compilations of any one function since Dynamo's last reset."""
    frames: Any = sys.modules.get(f"{DYNAMO}.convert_frame")
    if frames is None:
        return 0
    return max(frames.FRAME_COMPILE_COUNTER.values(), default=0)


def _is_safe_to_keep() -> bool:
    compilations = _most_compilations()
    if not compilations:
        return True
    if untested_torch(sys.modules["torch"].__version__):
        return False
    for config, option in COMPILING_TOGETHER.items():
        if getattr(sys.modules.get(config), option, False):
            return False  # a new process would wait for this one to compile
    # Code that is guarded by a round's objects is compiled again in each round, and the old entries still count towards
    # the limit beyond which Dynamo runs a function eagerly. So leave room for as many entries again.
    return 2 * compilations <= sys.modules[DYNAMO].config.recompile_limit


def _discard() -> None:
    # DTensors and optimizers import Dynamo even if nothing is compiled. With CUDA, `reset` then imports Inductor, which
    # would add seconds to the first recovery.
    if _most_compilations():
        sys.modules[DYNAMO].reset()
