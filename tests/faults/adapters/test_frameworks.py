"""Real frameworks train through an exception and a SIGKILL to the same bits as an undisturbed run."""

import pytest

from ...integrations.megatron.conftest import BridgePopen, environment
from ..decorated_trainers import _preload  # noqa: F401

HUGGING_FACE = """
import torch
from transformers import GPT2Config, GPT2LMHeadModel, get_cosine_schedule_with_warmup

class Training:
    '''GPT-2 with tied embeddings and dropout, under DDP. The optimizer and scheduler are saved as they are.'''

    def __init__(self, rank):
        dist.init_process_group("gloo")
        torch.manual_seed(0)
        size = dict(vocab_size=512, n_positions=16, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
        self.model = GPT2LMHeadModel(GPT2Config(**size))
        self.ddp = torch.nn.parallel.DistributedDataParallel(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.scheduler = get_cosine_schedule_with_warmup(self.optimizer, 2, 10)
        torch.manual_seed(1 + rank)

    def state(self):
        return {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler,
                "rng": torch.default_generator}

    def restored(self, state):
        pass

    def step(self, step):
        tokens = torch.randint(512, (2, 16))
        self.optimizer.zero_grad()
        self.ddp(tokens, labels=tokens).loss.backward()
        self.optimizer.step()
        self.scheduler.step()
"""

MEGATRON = """
import torch
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig

def forward(batches, model):
    tokens = next(batches).cuda()
    mask = torch.ones(1, 1, 16, 16, device="cuda").triu(1).bool()
    losses = model(tokens[:, :-1], torch.arange(16, device="cuda").expand(2, -1), mask, labels=tokens[:, 1:])
    return losses, lambda each: (each.mean(), {})

class Training:
    '''GPT with TP=2. Its plain state_dict() has different shards under the same names on the two ranks.'''

    def __init__(self, rank):
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        dist.init_process_group("nccl")
        parallel_state.initialize_model_parallel(2, 1)
        torch.manual_seed(7)
        tensor_parallel.model_parallel_cuda_manual_seed(7)
        config = TransformerConfig(
            num_layers=2, hidden_size=128, num_attention_heads=4, use_cpu_initialization=True,
            pipeline_dtype=torch.float32, tensor_model_parallel_size=2,
        )
        self.model = GPTModel(config, get_gpt_layer_local_spec(), 512, 16).cuda()
        for parameter in self.model.parameters():
            tensor_parallel.set_defaults_if_not_set_tensor_model_parallel_attributes(parameter)
        self.ddp = DistributedDataParallel(config, DistributedDataParallelConfig(), self.model)
        config.finalize_model_grads_func = finalize_model_grads
        self.optimizer = get_megatron_optimizer(OptimizerConfig(lr=1e-3), [self.ddp])

    def state(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer,
                "rng": torch.cuda.default_generators[torch.cuda.current_device()],
                "tracker": tensor_parallel.get_cuda_rng_tracker().get_states()}

    def restored(self, state):
        tensor_parallel.get_cuda_rng_tracker().set_states(state["tracker"])

    def step(self, step):
        batches = iter(torch.randint(64, (2, 2, 17), generator=torch.Generator().manual_seed(step)))
        self.ddp.zero_grad_buffer()
        self.optimizer.zero_grad()
        get_forward_backward_func()(
            forward_step_func=forward, data_iterator=batches, model=[self.ddp], num_microbatches=2, seq_length=16,
            micro_batch_size=2, forward_only=False,
        )
        self.optimizer.step()
"""

LOOP = """
import hashlib
import torch.distributed as dist

@perdure.resilient
def train(round):
    training = Training(round.rank)
    state = training.state()
    start = round.checkpointer.restore(state) or 0
    training.restored(state)
    emit("resumed", round, step=start)
    for step in range(start + 1, 11):
        if os.environ["FAULTS"] and (round.index, round.rank, step) == (0, 1, 5):
            raise RuntimeError("on purpose")
        if os.environ["FAULTS"] and (round.index, round.rank, step) == (1, 0, 8):
            os.kill(os.getpid(), signal.SIGKILL)
        training.step(step)
        round.ping(step)
        if round.checkpointer.due(step):
            assert round.checkpointer.save(step, training.state()).wait(120)
    weights = b"".join(each.detach().cpu().numpy().tobytes() for each in training.model.parameters())
    emit("trained", round, weights=hashlib.sha256(weights).hexdigest())

train()
"""


def weights_despite_faults(launch, tmp_path, source, env, **options):
    """Check that the faults change no weight, and return the ranks' different weights."""
    weights, resumed = {}, {}
    for faults in ("", "yes"):
        job = launch(
            source + LOOP,
            nproc=2,
            env=env | {"FAULTS": faults},
            save=tmp_path / f"checkpoints-{faults}",
            save_interval=3,
            soft_timeout=120,
            hard_timeout=150,
            barrier_timeout=300,
            startup_timeout=400,
            forming_timeout=400,
            **options,
        )
        assert job.wait_end(400) == 0
        weights[faults] = {each.rank: each.more["weights"] for each in job.events("trained")}
        resumed[faults] = [each.more["step"] for each in job.events("resumed", rank=1)]
    assert resumed == {"": [0], "yes": [0, 3, 6]}
    assert weights["yes"] == weights[""]
    return set(weights[""].values())


@pytest.mark.release
@pytest.mark.xdist_group("integrations")
def test_hugging_face_with_ddp(launch, tmp_path):
    assert len(weights_despite_faults(launch, tmp_path, HUGGING_FACE, {"HF_HUB_OFFLINE": "1"})) == 1


@pytest.mark.release
@pytest.mark.xdist_group("bridge")
def test_megatron_core_with_tensor_parallelism(launch, gpus, tmp_path):
    assert len(weights_despite_faults(launch, tmp_path, MEGATRON, environment(gpus), popen=BridgePopen)) == 2
