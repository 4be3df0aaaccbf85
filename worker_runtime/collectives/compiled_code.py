"""Keeps the code of `torch.compile` from round to round where it stays valid. This module never imports torch.

Dynamo stores a list of *entries* for each Python function, each with a graph and its guards. This module observes each
compilation, and gives the entry a `Scope` (see `graph_scopes.py`).

- Before a round, a function loses all its entries unless each one's scope includes that round.
- At its first use in a round, a kept entry checks what Dynamo's guards omit: that its process groups are the same, and
  that the modules that had no hooks still have none.
- If no kept entry fits a function's first call in a round, the function is compiled as in a new process. Otherwise the
  shapes of an earlier round would make it dynamic, so that it would have other kernels than on a replacement.
- Entries that a round has not used do not count towards Dynamo's recompile limit, beyond which it runs eager code.
- If a compilation was not observed, for example because torch lacks a private name, or if Dynamo is set to skip guards,
  all code has the scope `SAME_RANK_WITHOUT_MESH`.

The keys of torch's on-disk caches lack the rank and the groups, so they are added for the graphs that depend on them.
"""

import enum
import sys
import weakref
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from types import CodeType
from typing import Any

from ...protocol.patching.patches import Call, Patches, argument
from .graph_scopes import (
    Scope,
    has_symbolic_sizes,
    holds_tensors,
    present_groups,
    scope_of_backend,
    scope_of_graph,
    scope_of_value,
)

DYNAMO = "torch._dynamo"
DISK_CACHE = "torch._inductor.codecache"

OPTIONAL_INTERNALS = ("_compile", "_stance", "_sync_decision_cross_ranks")

FAILED_GUARD = "not 'perdure: compiled in an earlier round'"
"""The reason for a recompilation in torch's log. Dynamo evaluates it, and expects False."""

UNUSED_LIMIT = 8
"""How many more entries a function may keep than any round has used."""

COMPILING_TOGETHER = {
    "torch._dynamo.config": "enable_compiler_collectives",
    "torch._functorch.config": "_sync_decision_cross_ranks",
    "torch._inductor.config": "distributed_max_autotune_gemm",
}
"""The options with which a rank that compiles waits for all other ranks to do so."""

ENTRY_COUNTS = ("num_cache_entries", "num_cache_entries_with_same_id_matched_objs", "total_cache_entries_all_regions")
"""The numbers that Dynamo compares with its recompile limits."""


class _State(enum.Enum):
    USED = enum.auto()
    """The current round has compiled or run the entry."""
    KEPT = enum.auto()
    DROPPED = enum.auto()


class _Entry:
    """What one entry of Dynamo's cache depends on."""

    def __init__(self, *, is_recompilation: bool) -> None:
        self.is_recompilation = is_recompilation
        self.state = _State.USED
        self.scope = Scope.ANY_RANK
        self.empty_hooks: set[str] = set()
        """Dynamo's expressions for the dicts of module hooks that were empty."""
        self._names: dict[str, Any] = {}
        """The global names of those expressions."""
        self._groups: frozenset[str] = frozenset()

    def narrow(self, scope: Scope) -> None:
        self.scope = max(self.scope, scope)

    def add_guard(self, guards: Any) -> None:
        """Make `_admits` the last guard of the entry. `guards` is Dynamo's `GuardManagerWrapper`."""
        self._names = {**guards.closure_vars, "G": guards.global_scope["G"]}
        if self.scope is not Scope.ANY_RANK:
            self._groups = present_groups()
        guards.root.add_epilogue_lambda_guard(self._admits, [FAILED_GUARD], None)

    def _admits(self, local_variables: dict[str, Any]) -> bool:
        if self.state is _State.KEPT and self._still_fits(local_variables):
            self.state = _State.USED
        return self.state is _State.USED

    def _still_fits(self, local_variables: dict[str, Any]) -> bool:
        if self._groups and not self._groups <= present_groups():
            return False
        names = {**self._names, "L": local_variables}
        return not any(eval(hooks, names) for hooks in self.empty_hooks)  # an exception also fails the guard


class _Function:
    """The entries of one code object."""

    def __init__(self, code: CodeType) -> None:
        self.code = weakref.ref(code)
        self.entries: list[_Entry] = []
        self._most_used = 0

    def entries_in(self, state: _State) -> list[_Entry]:
        return [entry for entry in self.entries if entry.state is state]

    def end_round(self) -> None:
        used = self.entries_in(_State.USED)
        self._most_used = max(self._most_used, len(used))
        for entry in used:
            entry.state = _State.KEPT

    def can_be_kept(self, needed: Scope) -> bool:
        if len(self.entries) > self._most_used + UNUSED_LIMIT:
            return False
        return all(entry.scope <= needed for entry in self.entries)


class CompiledCode:
    """The compiled code of this process."""

    def __init__(self) -> None:
        self._patches = Patches()
        self._functions: dict[int, _Function] = {}
        """By the id of the code object, because distinct code objects may be equal."""
        self._compiling: _Entry | None = None
        self._is_supported = True
        self._has_unobserved_code = True
        self._users_tag: str | None = None
        self._rank_tag = ""

    def watch(self) -> None:
        """Observe compilations until `unwatch`."""
        self._patches.when_imported(DYNAMO, self._watch_dynamo)
        self._patches.when_imported(DISK_CACHE, self._watch_disk_cache)

    def unwatch(self) -> None:
        self._patches.close()
        config: Any = sys.modules.get("torch.compiler.config")
        if config is not None and self._users_tag is not None:
            config.cache_key_tag = self._users_tag
        self._users_tag = None

    # ---- between rounds -----------------------------------------------------------------------------------------

    def keep_only(self, needed: Scope) -> None:
        """Discard the code whose scope is narrower than `needed`."""
        dynamo: Any = sys.modules.get(DYNAMO)
        if dynamo is None:
            return
        is_known = self._is_supported and not self._has_unobserved_code and not _skips_guards(dynamo)
        if is_known:
            with self._falling_back():
                self._discard_functions(dynamo, needed)
                return
        # DTensors and optimizers import Dynamo even if nothing is compiled. With CUDA, `reset` then imports Inductor,
        # which would add seconds to the first recovery.
        if (is_known or needed < Scope.SAME_RANK_WITHOUT_MESH) and _has_seen_code(dynamo):
            dynamo.reset()
            self._functions.clear()
            self._has_unobserved_code = False

    def _discard_functions(self, dynamo: Any, needed: Scope) -> None:
        for key, function in list(self._functions.items()):
            function.end_round()
            code = function.code()
            if code is not None and function.can_be_kept(needed):
                continue
            del self._functions[key]
            if code is not None:
                dynamo.eval_frame.reset_code(code)
                _forget_shapes(code)

    def tag(self, rank: int, world_size: int) -> None:
        """Add the rank to the keys of torch's on-disk caches. `_adjust_key` removes it where it is not needed."""
        self._rank_tag = f" rank {rank} of {world_size}"
        config: Any = sys.modules.get("torch.compiler.config")
        if config is None or not hasattr(config, "cache_key_tag"):
            return
        if self._users_tag is None:
            self._users_tag = str(config.cache_key_tag)
        config.cache_key_tag = self._users_tag + self._rank_tag

    # ---- during a compilation -----------------------------------------------------------------------------------

    @contextmanager
    def _falling_back(self) -> Generator[None]:
        """Stop relying on the observations if the block fails, because torch's internals are not as expected."""
        try:
            yield
        except Exception:
            self._is_supported = False

    def _watch_dynamo(self, dynamo: Any) -> None:
        self._has_unobserved_code = _has_seen_code(dynamo)
        with self._falling_back():
            variables = dynamo.variables
            self._observe(variables.builder.VariableBuilder, "__call__", _on_value)
            self._observe(variables.TorchInGraphFunctionVariable, "call_function", _on_torch_function)
            self._observe(variables.functions, "invoke_and_store_as_constant", _on_constant_result)
            self._observe(variables.nn_module, "invoke_and_store_as_constant", _on_constant_result)
            self._observe(dynamo.guards.GuardBuilder, "EMPTY_NN_MODULE_HOOKS_DICT", _on_empty_hooks)
            self._observe(dynamo.output_graph.OutputGraph, "call_user_compiler", _on_graph)
            self._observe(dynamo.symbolic_convert.InstructionTranslatorBase, "exception_handler", _on_exception)
            self._patches.wrap(dynamo.convert_frame, "_compile", self._around_compile)

    def _observe(self, owner: object, name: str, observer: Callable[[_Entry, Call], None]) -> None:
        def before(call: Call) -> None:
            if self._compiling is not None:
                with self._falling_back():
                    observer(self._compiling, call)

        self._patches.intercept(owner, name, before)

    def _around_compile(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        entry = _Entry(is_recompilation=False)  # a placeholder, if the real one cannot be recorded
        with self._falling_back():
            entry = self._begin_entry(partial(argument, original, args=args, kwargs=kwargs))
        outer = self._compiling
        self._compiling = entry
        is_guarded = False
        try:
            result = original(*args, **kwargs)
            with self._falling_back():
                if result.guarded_code is not None:
                    entry.add_guard(result.guarded_code.guard_manager)
                    is_guarded = True
            return result
        finally:
            self._compiling = outer
            if not is_guarded:  # Dynamo may never look at the function again, for a reason that nothing guards
                entry.narrow(Scope.SAME_RANK_WITHOUT_MESH)

    def _begin_entry(self, argument_of: Callable[[str], Any]) -> _Entry:
        code: CodeType = argument_of("code")
        function = self._functions.get(id(code))
        if function is None or function.code() is not code:
            function = _Function(code)
            self._functions[id(code)] = function
        used = len(function.entries_in(_State.USED))
        kept = function.entries_in(_State.KEPT)
        if kept and not used:
            _forget_shapes(code)
            for entry in kept:
                entry.state = _State.DROPPED
        unused = len(function.entries) - used
        if unused:
            counts = argument_of("cache_size")
            for name in ENTRY_COUNTS:
                setattr(counts, name, min(getattr(counts, name, 0), used))

        entry = _Entry(is_recompilation=used > 0)
        function.entries.append(entry)
        if any(getattr(sys.modules.get(config), option, False) for config, option in COMPILING_TOGETHER.items()):
            entry.narrow(Scope.NONE)
        if argument_of("hooks").guard_filter_fn is not None:
            entry.narrow(Scope.SAME_RANK_WITHOUT_MESH)
        if argument_of("compile_id").compiled_autograd_id is not None:  # it has traced the backward pass by itself
            self._has_unobserved_code = True
        return entry

    def _watch_disk_cache(self, codecache: Any) -> None:
        with suppress(AttributeError):  # every key then has the rank
            self._patches.wrap(codecache.FxGraphHashDetails, "__init__", self._adjust_key)

    def _adjust_key(self, original: Callable[..., None], key: Any, /, *args: Any, **kwargs: Any) -> None:
        """Initialise a key of Inductor's or AOTAutograd's cache, with the rank and groups if its graph needs them."""
        original(key, *args, **kwargs)
        with suppress(Exception):  # the key then has the rank
            tag = key.cache_key_tag.removesuffix(self._rank_tag)
            if scope_of_graph(*args[:2]) is not Scope.ANY_RANK:
                tag += f"{self._rank_tag} in {sorted(present_groups())}"
            key.cache_key_tag = tag


def _on_value(entry: _Entry, call: Call) -> None:
    entry.narrow(scope_of_value(call.get(1, "value")))


def _on_torch_function(entry: _Entry, call: Call) -> None:
    if str(getattr(call.args[0].value, "__module__", "")).startswith("torch.distributed."):
        entry.narrow(Scope.SAME_RANK)


def _on_constant_result(entry: _Entry, call: Call) -> None:
    entry.narrow(Scope.SAME_RANK)


def _on_empty_hooks(entry: _Entry, call: Call) -> None:
    entry.empty_hooks.add(call.get(1, "guard").name)


def _on_graph(entry: _Entry, call: Call) -> None:
    graph = call.get(1, "gm")
    entry.narrow(scope_of_backend(call.args[0].compiler_fn))
    entry.narrow(scope_of_graph(graph, call.get(2, "example_inputs")))
    # A replacement starts with static shapes. The ranks of a mesh may have to compute the same bits as each other.
    has_become_dynamic = entry.is_recompilation and has_symbolic_sizes(graph)
    if has_become_dynamic or holds_tensors(graph):
        entry.narrow(Scope.SAME_RANK_WITHOUT_MESH)


def _on_exception(entry: _Entry, call: Call) -> None:
    """Note a KeyError in the traced code, because Dynamo does not guard that the key is missing."""
    if type(call.get(1, "raised_exception")).__name__ == "ObservedKeyError":
        entry.narrow(Scope.SAME_RANK)


def _skips_guards(dynamo: Any) -> bool:
    """Return whether Dynamo is set to assume that Python values, which may hold the rank, never change."""
    stance = getattr(dynamo.eval_frame, "_stance", None)
    return (
        getattr(stance, "skip_guard_eval_unsafe", False)
        or getattr(dynamo.config, "skip_guards_on_constant_func_defaults", False)
        or not getattr(dynamo.config, "guard_nn_modules", True)
    )


def _has_seen_code(dynamo: Any) -> bool:
    """Return whether Dynamo may have seen any code since its last reset."""
    try:
        return bool(dynamo.convert_frame.input_codes.seen)
    except AttributeError:
        return True


def _forget_shapes(code: CodeType) -> None:
    """Make Dynamo forget the shapes with which it has compiled `code`."""
    shapes = sys.modules[f"{DYNAMO}.pgo"].get_code_state()
    for key in list(shapes):
        if (key.filename, key.firstlineno, key.name) == (code.co_filename, code.co_firstlineno, code.co_name):
            del shapes[key]
