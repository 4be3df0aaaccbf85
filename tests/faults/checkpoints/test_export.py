"""The checkpoints of real jobs open without perdure: as an export, and with torch's converter and `torch.load`."""

import sys

import pytest

from ...suites import in_release
from ...warm import run_warm
from ..decorated_trainers import ON_GPUS, _preload, script  # noqa: F401
from ..framework_scripts import OFFLINE

pytestmark = pytest.mark.xdist_group("integrations")

OPEN = """
import runpy, sys, torch
from pathlib import Path
from safetensors.torch import load_file
from perdure.cli.main import main

def same(found, wanted):
    torch.testing.assert_close(dict(found), dict(wanted), rtol=0, atol=0)

def export(to, *options):
    assert main(["checkpoints", "export", "--save", "saved", to, *options]) == 0
    return {name: each for path in Path(to).glob("*.safetensors") for name, each in load_file(path).items()}

sys.argv[1:] = "dcp_to_torch", str(max(Path("saved").glob("iter_*"))), "converted.pt"
runpy.run_module("torch.distributed.checkpoint.format_utils", run_name="__main__")
state = torch.load("converted.pt")
"""

PRETRAINED = """
from transformers import AutoModelForCausalLM
export("sharded", "--max-shard-size=4kB")
model, problems = AutoModelForCausalLM.from_pretrained("sharded", output_loading_info=True)
assert not any(problems.values()), problems
same(model.state_dict(), state["model"])
assert (model.lm_head.weight is model.get_input_embeddings().weight) == model.config.tie_word_embeddings
export("narrow", "--dtype=bfloat16")
same(AutoModelForCausalLM.from_pretrained("narrow").state_dict(), model.bfloat16().state_dict())
"""

ADAPTER = """
import json, peft, transformers
own = Path("work/out/checkpoint-20")
same(export("adapter"), load_file(own / "adapter_model.safetensors"))
assert peft.PeftConfig.from_pretrained("adapter") == peft.PeftConfig.from_pretrained(own)
base = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=64, n_embd=16, n_layer=1, n_head=2))
loaded = peft.PeftModel.from_pretrained(base, "adapter").state_dict()
same({name: loaded[name] for name in state["model"]}, state["model"])
"""


def check(folder, source):
    done = run_warm([sys.executable, "-W", "ignore", "-c", OPEN + source], cwd=folder)
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.mark.parametrize(
    ("framework", "ranks", "options", "source"),
    [
        in_release("huggingface", 1, {}, PRETRAINED),
        ("huggingface", 2, {"fsdp": True, "args": {"save_strategy": "no", "max_steps": 2}}, PRETRAINED),
        ("huggingface", 1, {"lora": True}, ADAPTER),
        in_release(
            "lightning", 1, {}, 'same(export("out"), torch.load(max(Path("work").rglob("*20.ckpt")))["state_dict"])'
        ),
        pytest.param(
            "torchtitan",
            2,
            {"args": ["--training.steps=2"]},
            'same(export("out"), state["model"])',
            marks=[*ON_GPUS, pytest.mark.release],
        ),
    ],
    ids=["huggingface", "huggingface-fsdp", "huggingface-lora", "lightning", "torchtitan"],
)
def test_frameworks(script, monkeypatch, framework, ranks, options, source):  # noqa: F811
    monkeypatch.setenv("HF_HUB_OFFLINE", OFFLINE["HF_HUB_OFFLINE"])
    run = script(framework, ranks, **options)
    run.run_job({}, save_interval=100)
    check(run.folder, source)


BEST = """
import contextlib, io
with contextlib.redirect_stderr(io.StringIO()) as said:
    assert main(["checkpoints", "export", "--save", "saved", "default"]) == 1
assert "out/checkpoint-2, and not step 4: use that directory, or pass --step 2" in said.getvalue(), said.getvalue()
assert not Path("default").exists()
same(export("best", "--step=2"), load_file("work/out/checkpoint-2/model.safetensors"))
same(export("last", "--step=4"), load_file("work/out/checkpoint-4/model.safetensors"))
assert main(["checkpoints", "export", "--save", str(max(Path("saved").glob("iter_*"))), "single"]) == 0
"""


def test_the_last_step_does_not_pass_for_the_best_model(script, monkeypatch):  # noqa: F811
    """The metric is the loss, which falls, so the first evaluation is the best."""
    monkeypatch.setenv("HF_HUB_OFFLINE", OFFLINE["HF_HUB_OFFLINE"])
    args = {"max_steps": 4, "eval_strategy": "steps", "eval_steps": 2, "save_steps": 2}
    run = script("huggingface", 1, args=args | {"load_best_model_at_end": True, "greater_is_better": True})
    run.run_job({}, save_interval=100)
    check(run.folder, BEST)


TOKENIZER = """
from transformers import AutoTokenizer
for step in map(int, (path.name.removeprefix("iter_") for path in Path("saved").glob("iter_*"))):
    assert main(["checkpoints", "copy", "--save", "saved", f"--step={step}", f"copy{step}"]) == 0
    assert main(["checkpoints", "export", "--save", f"copy{step}", f"model{step}"]) == 0
    tokenizer = AutoTokenizer.from_pretrained(f"model{step}")
    assert tokenizer("abc")["input_ids"] == [1, 2, 3]
    assert tokenizer.chat_template == {"default": "a", "tools": "b"}
"""


@pytest.mark.release
def test_the_tokenizer_is_in_every_checkpoint_even_if_a_replica_has_saved_rank_0(script, monkeypatch):  # noqa: F811
    monkeypatch.setenv("HF_HUB_OFFLINE", OFFLINE["HF_HUB_OFFLINE"])
    run = script("huggingface", 2, tokenizer=True, args={"save_strategy": "no", "max_steps": 4})
    job = run.run_job({"step 3": "kill 0"}, save_interval=100)
    assert [line["step"] for line in job.log("checkpoint")] == [2, 4]
    assert [line["result"] for line in job.log("resume_check")] == ["verified"]
    check(run.folder, TOKENIZER)


LOOP = """
import numpy as np, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    body = torch.nn.Sequential(torch.nn.Linear(8, 2), torch.nn.BatchNorm1d(2))
    net = torch.nn.ModuleDict({"body": DistributedDataParallel(body), "head": torch.nn.Linear(2, 1)})
    torch.nn.init.ones_(net.head.weight), torch.nn.init.ones_(net.head.bias)
    optimizer, data = torch.optim.AdamW(body.parameters()), torch.arange(512.0).view(64, 8)
    sampler = DistributedSampler(data)
    sampler.generator = np.random.RandomState(0)
    loader = DataLoader(data, 4, sampler=sampler, num_workers=1, multiprocessing_context="fork")
    for step, batch in round.steps(3, net=net, optimizer=optimizer, loader=loader):
        optimizer.zero_grad()
        net.body(batch + np.random.rand()).square().mean().backward()
        optimizer.step()
    if round.rank == 0:
        torch.save(torch.nn.ModuleDict({"body": body, "head": net.head}).state_dict(), os.environ["FINAL"])

from trainer_kit import own_multiprocessing_directory
own_multiprocessing_directory()
train()
"""


def test_the_recommended_loop(launch, tmp_path):
    job = launch(LOOP, nproc=2, save=tmp_path / "saved", env={"FINAL": str(tmp_path / "final.pt")})
    assert job.wait_end() == 0, job.output()
    check(tmp_path, 'same(export("out"), torch.load("final.pt"))')
