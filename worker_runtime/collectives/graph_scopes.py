"""Decides in which rounds a graph of `torch.compile` is valid, from what it contains. This module never imports torch.

Dynamo guards the Python values that a graph has read, such as an attribute that holds the rank. It does not guard what
it has evaluated while tracing, such as `dist.get_rank()`. Neither does it see into custom operators, tensor subclasses
and functions that are allowed in the graph, which AOTAutograd traces later. So a graph is valid for any rank only if it
applies torch's own local operators to plain tensors.
"""

import enum
import hashlib
import os
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from .backends import C10D

OPTIONAL_INTERNALS = ("_compiler_name", "_post_fusion_custom_pass", "_pre_fusion_custom_pass")

LOCAL_OPERATORS = re.compile(
    r"builtins|math|_?operator|einops\.einops"
    r"|torch(\.(_C|_tensor|_refs|amp|functional|nn|_ops\.(aten|prims|inductor))(\.\w+)*)?"
)
"""Matches the modules of functions that compute only with their arguments."""

WRAPPING_OPERATORS = re.compile(
    r"autograd_function_apply|cond|invoke_subgraph|tag_activation_checkpoint"
    r"|flex_attention\w*|triton_kernel_wrapper_\w+|wrap\w*|(graphsafe_)?run_\w+_rng_state"
)
"""Matches the higher-order operators that run only subgraphs or kernels."""

OWN_BACKENDS = frozenset({"aot_eager", "eager", "inductor"})
CUSTOM_PASSES = (
    *("pre_grad_custom_pass", "joint_custom_pass", "joint_custom_pre_pass", "joint_custom_post_pass"),
    *("post_grad_custom_pre_pass", "post_grad_custom_post_pass", "_pre_fusion_custom_pass", "_post_fusion_custom_pass"),
)
"""The options of Inductor and AOTAutograd with which the user's code rewrites a graph."""

COMMUNICATORS = frozenset({"DeviceMesh", "DTensor", "ProcessGroup"})
SYMBOLS = frozenset({"SymBool", "SymFloat", "SymInt"})


class Scope(enum.IntEnum):
    """The later rounds in which compiled code may run, from the most to the fewest."""

    ANY_RANK = enum.auto()
    SAME_RANK = enum.auto()
    """The process must have the same rank, world size and process groups."""
    SAME_RANK_WITHOUT_MESH = enum.auto()
    """The job must also have no DeviceMesh."""
    NONE = enum.auto()


def scope_of_value(value: object) -> Scope:
    """Return the scope of code that has read `value`."""
    if value is os.environ:  # each round has its own variables, and Dynamo does not guard `os.getenv`
        return Scope.NONE
    if COMMUNICATORS.isdisjoint(_class_names(value)):
        return Scope.ANY_RANK
    return Scope.SAME_RANK_WITHOUT_MESH  # the code may refer to the meshes of its round


def scope_of_backend(backend: Any) -> Scope:
    """Return the scope of what Dynamo's `backend` compiles. The user's backends and passes may read the rank."""
    ddp_optimizer = getattr(backend, "__self__", None)
    backend = getattr(ddp_optimizer, "backend_compile_fn", backend)
    if getattr(backend, "_compiler_name", None) not in OWN_BACKENDS:
        return Scope.SAME_RANK
    options: dict[str, object] = getattr(backend, "config", {})
    configs = [sys.modules.get(name) for name in ("torch._functorch.config", "torch._inductor.config")]
    for name in CUSTOM_PASSES:
        if options.get(name) or any(getattr(config, name, None) for config in configs):
            return Scope.SAME_RANK
    return Scope.ANY_RANK


def scope_of_graph(graph: Any, inputs: Iterable[object]) -> Scope:
    """Return the scope of the GraphModule `graph` with the example `inputs`, before or after AOTAutograd."""
    scopes = [_scope_of_input(value) for value in inputs]
    for node in _nodes(graph):
        value = node.meta.get("example_value")
        if "Tensor" in _class_names(value):
            scopes.append(_scope_of_input(value))
        if node.op == "call_function":
            scopes.append(_scope_of_function(node.target))
        elif node.op == "call_module":
            scopes.append(Scope.SAME_RANK)
    return max(scopes, default=Scope.ANY_RANK)


def holds_tensors(graph: Any) -> bool:
    """Return whether the graph refers to tensors other than its inputs, which may be those of an old model."""
    return any(True for _ in graph.parameters()) or any(True for _ in graph.buffers())


def has_symbolic_sizes(graph: Any) -> bool:
    return any(type(node.meta.get("example_value")).__name__ in SYMBOLS for node in _nodes(graph))


def present_groups() -> frozenset[str]:
    """Return a digest of the name, backend and members of each process group. Graphs refer to groups by name."""
    c10d: Any = sys.modules.get(C10D)
    if c10d is None:
        return frozenset()
    world = c10d._world
    groups = [
        (name, world.pg_backend_config.get(group), world.pg_group_ranks.get(group))
        for group, name in world.pg_names.items()
    ]
    return frozenset(hashlib.sha256(repr(group).encode()).hexdigest() for group in groups)


def _scope_of_input(value: object) -> Scope:
    names = _class_names(value)
    is_plain_tensor = "Tensor" in names and not hasattr(value, "__tensor_flatten__")
    if is_plain_tensor or value is None or names & {"int", "float", *SYMBOLS}:
        return Scope.ANY_RANK
    return max(Scope.SAME_RANK, scope_of_value(value))


def _scope_of_function(function: Any) -> Scope:
    module = str(getattr(function, "__module__", ""))
    if "c10d" in module:  # some of Inductor's passes over collectives communicate, so all ranks must compile
        return Scope.SAME_RANK_WITHOUT_MESH
    if "HigherOrderOperator" in _class_names(function):
        is_local = WRAPPING_OPERATORS.fullmatch(function.name())
    else:
        is_local = LOCAL_OPERATORS.fullmatch(module)
    if is_local:
        return Scope.ANY_RANK
    return Scope.SAME_RANK


def _nodes(graph: Any) -> Iterator[Any]:
    """Yield the nodes of a GraphModule and of its subgraphs."""
    for module in graph.modules():
        if hasattr(module, "graph"):
            yield from module.graph.nodes


def _class_names(value: object) -> set[str]:
    return {kind.__name__ for kind in type(value).__mro__}
