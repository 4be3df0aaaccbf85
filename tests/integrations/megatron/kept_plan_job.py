"""tiny_bridge.py, which compares each checkpoint's state with one that is built without the kept plan.

After some steps, the training changes in a way that a plan must notice.
"""

import json
import pickle
import sys
from unittest import mock

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports, tiny_bridge

# isort: split
import torch

from perdure.checkpoint_io.format.extra_files import EXTRA_FILES
from perdure.checkpoint_io.state.sharded import KeptEntries, ShardedState
from perdure.integrations.megatron.checkpoints import kept_plan
from perdure.integrations.megatron.checkpoints.kept_plan import KeptPlan
from perdure.integrations.megatron.checkpoints.origin import ORIGIN
from perdure.integrations.megatron.checkpoints.standbys import saving
from perdure.integrations.megatron.checkpoints.standbys.local_save import run_local_save
from perdure.integrations.megatron.checkpoints.standbys.packing import dequantized
from perdure.integrations.megatron.checkpoints.state_layout import unchained

state_with_plan = KeptPlan.state
complete_with_plan = KeptPlan.complete
kept_parts = []
"""Those of the latest state."""


def contents(state):
    without_time = {name: value for name, value in state.items() if name not in (ORIGIN, EXTRA_FILES)}
    flat = ShardedState(without_time).flatten(rank=0)
    tensors = {name: tensor.tolist() for name, tensor in flat.tensors.items()}
    return flat.signature, tensors, repr(flat.values)


def compare(plan, build):
    with mock.patch("torch.empty", torch.zeros):  # Megatron's padding
        state = state_with_plan(plan, build)
        is_equal = contents(state) == contents(build())
    report(state["iteration"], is_equal=is_equal)
    return state


def complete(plan, state, draft):
    complete_with_plan(plan, state, draft)
    optimizers = state["optimizer"]
    moments = [each["param_state"] for each in ([optimizers] if "param_state" in optimizers else optimizers.values())]
    parts = {"model": [state["model"]], "moments": moments}
    kept_parts[:] = [name for name, places in parts.items() if all(isinstance(each, KeptEntries) for each in places)]


def report(step, *, is_equal):
    facts = {"word": "plan", "rank": torch.distributed.get_rank(), "step": step}
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps(facts | {"kept": kept_parts, "is_equal": is_equal}) + "\n")


def local_contents(save):
    """Transformer Engine's pickles have addresses, so only a resume can show that they are current."""
    common, objects = pickle.loads(pickle.dumps(save.values))
    tensors = {name: dequantized(tensor).tolist() for name, tensor in save.tensors.items()}
    with torch._tensor_str.printoptions(profile="full"):
        objects = {name: bridge_imports.HAS_ENGINE or repr(each.data) for name, each in objects.items()}
        return tensors, objects, repr(common)


def compare_local_save(framework, loop, plan):
    with mock.patch("torch.empty", torch.zeros):
        save = run_local_save(framework, loop, plan)
        is_equal = local_contents(save) == local_contents(run_local_save(framework, loop))
    report(framework.step, is_equal=is_equal)
    return save


def replace_moment(context):
    moments = next(iter(unchained(context.optimizer)[0].optimizer.state.values()))
    moments["exp_avg"] = moments["exp_avg"] + 1


def offload(context):
    for moments in unchained(context.optimizer)[0].optimizer.state.values():
        moments["exp_avg_sq"].data = moments["exp_avg_sq"].data.cpu().cuda()


def add_group(context):
    optimizer = unchained(context.optimizer)[0].optimizer
    optimizer.add_param_group(optimizer.param_groups[0] | {"params": [], "wd_mult": 0.5})


def a_layer(context):
    return next(each for name, each in context.model[0].named_modules() if name.endswith("linear_proj"))


def add_converted_tensor(context):
    def hook(module, state, prefix, metadata):
        state[f"{prefix}doubled"] = module.weight.detach().float() * 2

    a_layer(context).register_state_dict_post_hook(hook)


def add_extra_state(context):
    def get_extra_state(module):
        return torch.tensor([context.state.train_state.step])

    kind = type(a_layer(context))
    get_extra_state.__module__ = kind.__module__  # as for FP8's delayed scaling
    kind.get_extra_state = get_extra_state


def patch_state_dict(context):
    layer = a_layer(context)
    original = layer.sharded_state_dict

    def sharded_state_dict(*args, **kwargs):
        entries = original(*args, **kwargs)
        for key in entries:
            if key.endswith("weight"):
                entries[key].data = entries[key].data * 2
        return entries

    layer.sharded_state_dict = sharded_state_dict


def convert_moments(context):
    """Do what an optimizer with compressed moments does, and give it new tensors, as a load would."""
    for wrapper in unchained(context.optimizer):

        def copies(weight, original=wrapper._get_main_param_and_optimizer_states):
            return {name: tensor.clone() for name, tensor in original(weight).items()}

        wrapper._get_main_param_and_optimizer_states = copies
    replace_moment(context)


def break_plan(context):
    kept_plan._built_without = None


class Changes(tiny_bridge.Callback):
    def __init__(self, changes):
        self.changes = changes

    def on_train_step_end(self, context):
        for name in self.changes.get(str(context.state.train_state.step + 1), ()):
            globals()[name](context)


if __name__ == "__main__":
    KeptPlan.state = compare
    KeptPlan.complete = complete
    saving.run_local_save = compare_local_save
    perdure.megatron.enable()
    options = json.loads(sys.argv[1]) | {"enable": False}
    main = tiny_bridge.main
    if "recipe" in options:
        from perdure.tests.integrations.megatron.fp8_job import main
    main(options, [Changes(options.pop("changes"))])
