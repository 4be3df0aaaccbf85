"""Megatron's sharded state dicts are restored in any layout, and Megatron and perdure read each other's checkpoints."""

import sys

import pytest

from ...integrations.megatron.conftest import BridgePopen, environment
from ...warm import run_warm

TRAINER = """
import torch, torch.distributed as dist
from types import SimpleNamespace
from megatron.core import dist_checkpointing, parallel_state, tensor_parallel
from megatron.core.dist_checkpointing.mapping import LocalNonpersistentObject, ShardedObject, ShardedTensor
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.transformer import TransformerConfig
from perdure import checkpoint_io

HERE = os.environ["HERE"]

class Training:
    '''A GPT with gated layers, whose weights are saved through factories.'''

    layout = None

    def __init__(self, tp, pp, seed, words=512):
        layout = perdure.current_round().index, tp, pp
        if Training.layout != layout:  # creating Megatron's process groups takes longer than all the rest
            parallel_state.destroy_model_parallel()
            parallel_state.initialize_model_parallel(tp, pp)
            Training.layout = layout
        torch.manual_seed(seed)
        tensor_parallel.model_parallel_cuda_manual_seed(seed)
        config = TransformerConfig(
            num_layers=2, hidden_size=128, num_attention_heads=4, gated_linear_unit=True, use_cpu_initialization=True,
            activation_func=torch.nn.functional.silu, pipeline_dtype=torch.float32,
            tensor_model_parallel_size=tp, pipeline_model_parallel_size=pp,
        )
        self.model = GPTModel(
            config, get_gpt_layer_local_spec(), words, 16,
            pre_process=parallel_state.is_pipeline_first_stage(), post_process=parallel_state.is_pipeline_last_stage(),
        ).cuda()
        for parameter in self.model.parameters():
            tensor_parallel.set_defaults_if_not_set_tensor_model_parallel_attributes(parameter)
        self.ddp = DistributedDataParallel(config, DistributedDataParallelConfig(), self.model)
        self.optimizer = get_megatron_optimizer(OptimizerConfig(lr=1e-3, clip_grad=0), [self.ddp])
        self.adam = self.optimizer.chained_optimizers[0].optimizer

    def step(self):
        for parameter in self.model.parameters():
            parameter.main_grad.copy_(parameter.detach().sin())
        self.optimizer.step()

    def state(self, **more):
        sharded = self.model.sharded_state_dict()
        return {"model": sharded, "optimizer": self.optimizer.sharded_state_dict(sharded), "iteration": 0, **more}

    def load(self, state):
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        assert state["iteration"] == 3
        return self.bits()

    def bits(self):
        names = "step", "exp_avg", "exp_avg_sq"
        moments = [self.adam.state[each][name] for each in self.model.parameters() for name in names]
        return [each.detach().cpu().numpy().tobytes() for each in (*self.model.parameters(), *moments)]

def fresh(tp, pp, **options):
    training = Training(tp, pp, seed=99, **options)
    training.step()  # creates Adam's moments
    return training

def refusal(action):
    try:
        action()
    except (perdure.StateMismatch, TypeError) as error:
        return str(error)
    return "not refused"

def own(rank, value):
    return {"rng": ShardedObject("rng", value, (2,), (rank,)), "local": LocalNonpersistentObject(value and "saved")}

@perdure.resilient
def train(round):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    rank, ours, theirs = round.rank, f"{HERE}/ours/iter_0000003", f"{HERE}/theirs/iter_0000003"
    if round.index == 0:
        training = Training(2, 1, seed=7)
        for _ in range(3):
            training.step()
        torch.save(training.bits(), f"{HERE}/bits{rank}")
        os.makedirs(theirs, exist_ok=True)
        more = own(rank, {"seed": torch.tensor(rank)})
        dist_checkpointing.save(training.state(iteration=3, **more), theirs)
        open(f"{HERE}/theirs/latest_checkpointed_iteration.txt", "w").write("3")
        assert round.checkpointer.save(3, training.state(iteration=3, **more)).wait(120)
        dist.barrier()
        raise RuntimeError("on purpose")

    for tp, pp, words in ((1, 2, 512), (1, 1, 640), (1, 1, 384), (2, 1, 512)):
        bits = {}
        for name, load in {
            "megatron reads its own": lambda state: dist_checkpointing.load(state, theirs),
            "megatron reads ours": lambda state: dist_checkpointing.load(state, ours, strict="raise_all"),
            "we read theirs": lambda state: checkpoint_io.load(f"{HERE}/theirs", state, trust=True) and state,
            "restore": lambda state: round.checkpointer.restore(state) and state,
        }.items():
            training = fresh(tp, pp, words=words)
            state = load(training.state(**own(rank, None)))
            assert (state["rng"], state["local"]) == ({"seed": rank}, None), (name, state["rng"], state["local"])
            bits[name] = training.load(state)
        emit("layout", round, layout=[tp, pp, words], differ=[name for name in bits if bits[name] != bits["restore"]])
    assert bits["restore"] == torch.load(f"{HERE}/bits{rank}")
    assert round.checkpointer.save(4, state).wait(120)  # the restored state is still saved as a sharded one

    lazy = training.state()
    lazy["optimizer"]["state"] = {}
    wide = ShardedTensor.from_rank_offsets("decoder.final_layernorm.weight", torch.zeros(7))
    wrapper = SimpleNamespace(state_dict=training.model.sharded_state_dict, load_state_dict=print)
    without_norm = training.state()
    del without_norm["model"]["decoder.final_layernorm.bias"], without_norm["optimizer"]
    for state in (without_norm, lazy, {"model": training.model.sharded_state_dict()}):
        emit("lost", round, why=refusal(lambda: checkpoint_io.load(theirs, state, trust=True)))
        dist.barrier()
    without_norm = training.state()
    del without_norm["model"]["decoder.final_layernorm.bias"], without_norm["optimizer"]
    for state in (without_norm, {"model": training.model.sharded_state_dict()}):
        emit("dropped", round, why=refusal(lambda: round.checkpointer.restore(state)))
        dist.barrier()
    lazy = training.state()
    lazy["optimizer"]["state"] = {}
    emit("refused", round, why=[
        refusal(lambda: round.checkpointer.restore(lazy)),
        refusal(lambda: round.checkpointer.restore({"w": wide})),
        refusal(lambda: checkpoint_io.load(theirs, {"w": wide}, trust=True)),
        refusal(lambda: round.checkpointer.save(5, {"model": wrapper})),
    ])

train()
"""

COMPARE = """
import sys, torch
from perdure.checkpoint_io import read_back
theirs, *ours = (read_back(path, trust=True) for path in sys.argv[1:])
tensors = {key: each for key, each in theirs.items() if torch.is_tensor(each)}
assert tensors["decoder.layers.mlp.linear_fc1.weight"].shape == (2, 1024, 128)
assert all(torch.equal(each[key], tensors[key]) for each in ours for key in tensors)
from safetensors.torch import load_file
weights = {key: each for key, each in tensors.items() if not key.startswith("optimizer.")}
for name in ("theirs", "ours"):
    torch.testing.assert_close(load_file(f"export-{name}/model.safetensors"), weights, rtol=0, atol=0)
"""


@pytest.mark.xdist_group("bridge")
def test_layouts_and_both_directions(launch, gpus, tmp_path):
    slow = {"soft_timeout": 300, "hard_timeout": 350, "barrier_timeout": 400}
    env = environment(gpus) | {"HERE": str(tmp_path)}
    job = launch(TRAINER, nproc=2, env=env, popen=BridgePopen, save=tmp_path / "ours", max_iterations=2, **slow)
    assert job.wait_end(400) == 0
    assert [each.more["differ"] for each in job.events("layout")] == [[]] * 8
    for refused in job.events("refused"):
        lazy, wide, wide_in_theirs, wrapped = refused.more["why"]
        assert "'optimizer' was saved as a sharded state dict" in lazy
        assert "has shape [7] in the state, and [128] in the checkpoint" in wide
        assert "has shape [7] in the state, and [128] in the checkpoint" in wide_in_theirs
        assert "put the sharded state dict into the state directly" in wrapped
    assert len(job.events("refused")) == 2
    # The rank that arrives last refuses. A state may leave out the whole optimizer.
    bias, moments = sorted(why for each in job.events("lost") if (why := each.more["why"]) != "not refused")
    assert '"decoder.final_layernorm.bias": in the checkpoint but in no rank\'s state' in bias
    assert '"optimizer.state.exp_avg.' in moments
    (bias,) = (why for each in job.events("dropped") if (why := each.more["why"]) != "not refused")
    assert '"decoder.final_layernorm.bias": in the checkpoint, but in the state of no rank' in bias

    def perdure(*words):
        return run_warm([sys.executable, "-m", "perdure", *words], cwd=tmp_path)

    assert perdure("checkpoints", "copy", "--save", "ours", "--step", "4", "copy").returncode == 0
    folders = ("theirs/iter_0000003", "ours/iter_0000003", "copy/iter_0000004")
    for source, name in zip(folders[:2], ("theirs", "ours"), strict=True):
        words = ["checkpoints", "export", "--trust", "--save", source, f"export-{name}"]
        exported = run_warm([sys.executable, "-m", "perdure", *words], cwd=tmp_path)
        assert exported.returncode == 0, exported.stderr
    compared = run_warm([sys.executable, "-c", COMPARE, *folders], cwd=tmp_path)
    assert compared.returncode == 0, compared.stderr
    assert perdure("checkpoints", "verify", "--save", "copy").returncode == 0
    (tmp_path / "copy/iter_0000004/common.pt").write_bytes(b"damaged")
    damaged = perdure("checkpoints", "verify", "--save", "copy")
    assert "common.pt is corrupt" in damaged.stdout + damaged.stderr
