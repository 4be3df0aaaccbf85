"""Saves and restores the layout of DistributedDataParallel's gradient buckets.

DDP begins with one bucket, and after its first backward pass rebuilds the buckets in the order in which the gradients
became ready. An element's place in a bucket decides the order in which an all-reduce adds the ranks' values. With more
than two ranks, the first step after a resume would therefore round differently than in an undisturbed run.

torch cannot be given a layout. But it can rebuild the buckets in the order of the reducer's parameter list. So a
restore creates a new reducer whose parameters are in the saved order, and schedules that rebuild. Unlike a dummy
backward pass, this computes nothing and runs none of the trainer's hooks.
"""

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ... import current_round
from ...protocol.patching.declared import DDP_BUCKETS

BUILTIN_HOOK = "BuiltinCommHookType."


class BucketLayout:
    """The bucket layout of one DDP model, as an entry of a state.

    All ranks must call `state_dict` after the same steps, because after the first step it rebuilds the buckets, which
    is a collective. DDP would otherwise do that in the next forward pass.
    """

    def __init__(self, model: DistributedDataParallel) -> None:
        round = current_round()
        if round is not None and (round.settings.save or round.settings.non_persistent_local_ckpt_dir):
            DDP_BUCKETS.require()
        self._model: Any = model
        self._order: tuple[str, ...] = ()
        """The parameters' names in bucket order. Empty until DDP has rebuilt its buckets, which it does only once."""

    def state_dict(self) -> dict[str, Any]:
        model = self._model
        if not self._order and hasattr(model, "reducer"):
            model._has_rebuilt_buckets = model._has_rebuilt_buckets or model.reducer._rebuild_buckets()
            if model._has_rebuilt_buckets:
                names = {id(parameter): name for name, parameter in model.module.named_parameters()}
                buckets = model.reducer._get_zeros_like_grad_buckets()
                self._order = tuple(names[id(each)] for bucket in buckets for each in bucket.parameters())
        return {"order": self._order}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        model, order = self._model, tuple(state["order"])
        if not order or order == self._order or not hasattr(model, "reducer"):
            return
        parameters, sparse = model._build_params_for_reducer()
        names = {id(parameter): name for name, parameter in model.module.named_parameters()}
        places = {names[id(parameter)]: place for place, parameter in enumerate(parameters)}
        if places.keys() != set(order):
            return  # other parameters are trained now, so no layout is that of the saved run
        self._replace_reducer([parameters[places[name]] for name in order], [sparse[places[name]] for name in order])
        model.reducer._push_all_rebuilt_params()  # the next forward pass rebuilds the buckets
        self._order = order

    def _replace_reducer(self, parameters: list[Any], sparse: list[bool]) -> None:
        model, distributed = self._model, vars(dist)
        hook_name: str = model._get_ddp_logging_data().get("comm_hook", "")
        model.reducer._remove_autograd_hooks()
        model.__dict__.update(reducer=None, logger=None)  # frees the old buckets first
        names = model._build_debug_param_to_name_mapping(parameters)
        model._ddp_init_helper(parameters, sparse, names, model.static_graph)
        model._has_rebuilt_buckets = False
        if model.static_graph:
            model._static_graph_delay_allreduce_enqueued = False
            model.reducer._set_static_graph()
            model.logger._set_static_graph()
        hooks, model._comm_hooks = model._comm_hooks, []
        for hook, hook_state in hooks:
            model.register_comm_hook(hook_state, hook)
        if hook_name.startswith(BUILTIN_HOOK):
            kind = getattr(distributed["BuiltinCommHookType"], hook_name.removeprefix(BUILTIN_HOOK))
            model._register_builtin_comm_hook(kind)
