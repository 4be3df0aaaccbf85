"""Frees the autograd graphs that a failed round leaves behind, and with them its model.

A layer that is interrupted in its forward pass may keep an activation in an attribute, as Megatron's transformer layers
and token dispatchers do. The activation's graph leads to the gradient hooks of Megatron's DDP, and those lead back to
the layer. This cycle passes through C++, so Python cannot collect it, and the weights, gradients and main weights would
stay on the GPU.

So every tensor that the round has computed is cut from its graph, whichever object holds it. Its values stay as they
are, and the garbage collector can then free the rest.

A script may have cached such a tensor for later rounds. Its gradients must not vanish silently, so the tensor is not
simply detached: it gets a new graph of one node, which raises an error in a backward pass.
"""

import gc
from contextlib import suppress
from typing import Any, ClassVar, NoReturn

import torch

OPTIONAL_INTERNALS = ("_base", "_C", "_autograd", "_get_creation_meta", "_set_creation_meta")

_torch: Any = torch


class RoundGraphs:
    """The autograd graphs of all rounds. Create this before the first round."""

    latest: "ClassVar[RoundGraphs | None]" = None
    """Those of the running call of `pretrain()`, which a rescue releases early."""

    def __init__(self) -> None:
        RoundGraphs.latest = self
        self._scripts = {id(tensor): tensor for tensor in _tensors_with_graphs()}
        """The tensors that the script has computed before. Every round may send gradients through them."""

    def release(self) -> None:
        """Cut the tensors that the last round has computed from their graphs.

        If torch refuses that for a tensor, the leak check after the round finds the memory that it keeps.
        """
        views_of_leaves: list[Any] = []
        with torch.inference_mode(mode=False), torch.enable_grad():
            for tensor in _tensors_with_graphs():
                base = tensor._base
                if id(tensor) in self._scripts or id(base) in self._scripts:
                    continue
                if base is None:
                    _cut(tensor)
                elif base.is_leaf:
                    views_of_leaves.append(tensor)
                else:
                    _cut_view_of_result(tensor)
            # Views of one leaf share a version counter, so a later increment would undo the cut of an earlier view.
            for view in views_of_leaves:
                _torch.autograd.graph.increment_version(view)
            for view in views_of_leaves:
                _cut_view_of_leaf(view)


def _refuse_gradients(*gradients: object) -> NoReturn:
    raise RuntimeError(
        "the backward pass has reached a tensor that was computed before the last restart, and perdure has freed its "
        "autograd graph: compute the tensor again in each round (clear caches in on_train_start), detach it if it "
        "needs no gradient, or pass --restart-mode process"
    )


class _FreedGraph(torch.autograd.Function):
    """Becomes the `grad_fn` of a detached tensor, in place. `anchor` is any tensor that requires a gradient."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, anchor: Any) -> Any:
        ctx.mark_dirty(tensor)
        return tensor

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> NoReturn:
        _refuse_gradients()


def _tensors_with_graphs() -> list[Any]:
    """Return all tensors that are the result of a recorded operation.

    An instance refers to its class. `gc.get_objects` would also return the unfinished tuples of other threads, whose
    construction fails if another reference to them exists.
    """
    kinds: list[Any] = [torch.Tensor]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    return [found for found in gc.get_referrers(*kinds) if issubclass(type(found), torch.Tensor) and _has_graph(found)]


def _has_graph(tensor: Any) -> bool:
    try:
        return tensor.grad_fn is not None
    except RuntimeError:  # a view whose base has changed, and whose node torch refuses to rebuild
        return True


def _cut(tensor: Any) -> None:
    """Replace the graph of a tensor that is not a view."""
    try:
        tensor.detach_()
    except RuntimeError:
        return
    anchor = torch.zeros((), dtype=torch.float32, device="cpu", requires_grad=True)
    try:
        _FreedGraph.apply(tensor, anchor)  # pyright: ignore[reportUnknownMemberType]
    except RuntimeError:  # torch gives no new node to a nested tensor, or to one that retains its gradient
        # An error from here on is not suppressed, because the tensor would stay detached.
        tensor.detach_()
        tensor.requires_grad_().register_hook(_refuse_gradients)


def _cut_view_of_result(view: Any) -> None:
    """Replace the graph of a view of a computed tensor. The view's new node leads to the new node of its base."""
    _cut(view._base)
    with suppress(RuntimeError, AttributeError):
        _rebuild_node(view)


def _cut_view_of_leaf(view: Any) -> None:
    """Replace the graph of a view of a leaf, such as a parameter, whose version has been incremented.

    The leaf must stay as it is. The view's new node leads nowhere if the leaf needs no gradient at that moment.
    """
    leaf = view._base
    is_trained = leaf.requires_grad
    with suppress(RuntimeError, AttributeError):
        creation = _torch._C._autograd._get_creation_meta(view)
        leaf.detach_()
        try:
            _rebuild_node(view)
        finally:
            leaf.requires_grad_(is_trained)
            _torch._C._autograd._set_creation_meta(view, creation)
        if view.grad_fn is None:  # torch rebuilds some kinds of views, such as complex ones, without a node
            view.requires_grad_().register_hook(_refuse_gradients)
        else:
            view.grad_fn.register_prehook(_refuse_gradients)


def _rebuild_node(view: Any) -> None:
    """Make torch replace a view's node. It cannot detach a view in place, but does this after the base has changed."""
    autograd = _torch._C._autograd
    autograd._set_creation_meta(view, autograd.CreationMeta.DEFAULT)  # a custom function's view is never rebuilt
    _has_graph(view)  # reading `grad_fn` rebuilds it
