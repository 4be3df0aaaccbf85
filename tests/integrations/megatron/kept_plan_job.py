"""tiny_bridge.py, which compares each checkpoint's state with one that is built without the kept plan.

After some steps, the training changes in a way that a plan must notice.
"""

import json
import sys
from unittest import mock

import perdure.megatron
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch

from perdure.checkpoint_io.format.extra_files import EXTRA_FILES
from perdure.checkpoint_io.state.sharded import KeptEntries, ShardedState
from perdure.integrations.megatron.checkpoints.origin import ORIGIN
from perdure.integrations.megatron.checkpoints.perdure_writer.kept_plan import KeptPlan
from perdure.integrations.megatron.checkpoints.state_layout import unchained

state_with_plan = KeptPlan.state


def contents(state):
    without_time = {name: value for name, value in state.items() if name not in (ORIGIN, EXTRA_FILES)}
    flat = ShardedState(without_time).flatten(rank=0)
    tensors = {name: tensor.tolist() for name, tensor in flat.tensors.items()}
    return flat.signature, tensors, repr(flat.values)


def compare(plan, build):
    with mock.patch("torch.empty", torch.zeros):  # Megatron's padding
        state = state_with_plan(plan, build)
        is_equal = contents(state) == contents(build())
    report = {"word": "plan", "rank": torch.distributed.get_rank(), "step": state["iteration"]}
    report |= {"is_kept": isinstance(state["model"], KeptEntries), "is_equal": is_equal}
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps(report) + "\n")
    return state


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


def break_plan(context):
    KeptPlan._with_kept_entries = None


class Changes(tiny_bridge.Callback):
    def __init__(self, changes):
        self.changes = changes

    def on_train_step_end(self, context):
        for name in self.changes.get(str(context.state.train_state.step + 1), ()):
            globals()[name](context)


if __name__ == "__main__":
    KeptPlan.state = compare
    perdure.megatron.enable()
    options = json.loads(sys.argv[1]) | {"enable": False}
    tiny_bridge.main(options, [Changes(options.pop("changes"))])
