"""Measure a recovery of a Llama with AdamW on two ranks, by size: the time to the next finished step, and its parts.

perdure's parts are the abort, the rescue and the restore. A hot spare replaces the rank that is killed.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from harness import ENVIRONMENT, Row, argument_parser, isolate_network, parse_options, report

FAULTS = ("exception", "SIGKILL")
RUN_S = 600
STEPS = 6
"""A fault occurs at the start of this step of a round."""


def note(name: str, index: int, value: float) -> None:
    with open("events", "a") as file:
        print(json.dumps([name, index, value]), file=file)


def build(kind: str, layers: int) -> Any:
    """Return the model. With 30 layers it has 135M parameters, and the vocabulary scales with the layers."""
    import torch
    from torch.distributed.fsdp import fully_shard
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 576, "intermediate_size": 1536, "num_attention_heads": 9, "num_key_value_heads": 3}
    scaled = {"num_hidden_layers": layers, "vocab_size": 49152 * layers // 30}
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**sizes, **scaled, tie_word_embeddings=True, use_cache=False))
    if kind == "ddp":
        return torch.nn.parallel.DistributedDataParallel(model)
    for part in (*model.model.layers, model):
        fully_shard(part, mesh=torch.distributed.init_device_mesh("cpu", (2,)))
    return model


def train(round: Any, kind: str, layers: int) -> None:
    note("entered", round.index, time.time())
    import torch

    import perdure

    torch.distributed.init_process_group("gloo")
    model = build(kind, layers)
    note("bytes", 0, 12 * sum(each.numel() for each in model.parameters()))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    note("built", round.index, time.time())
    state, began = perdure.exact_state(model=model, optimizer=optimizer), time.time()
    done = round.checkpointer.restore(state) or 0
    note("restore", round.index, time.time() - began)
    note("resumed", round.index, done)
    for step in range(done + 1, done + STEPS + 1):
        if step == done + STEPS and round.index == len(FAULTS):
            return
        if step == done + STEPS and round.rank == 1:
            note("finished", round.index + 1, step - 1)
            note("fault", round.index + 1, time.time())
            if FAULTS[round.index] == "SIGKILL":
                os.kill(os.getpid(), signal.SIGKILL)
            raise RuntimeError("injected")
        tokens = torch.randint(1000, (1, 8))
        optimizer.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        with round.update(step, state):
            optimizer.step()
        note(f"step {step}", round.index, time.time())
        round.ping(step)
        # Without replicas, a dead process can only be restored from a periodic checkpoint.
        if round.checkpointer.due(step) or (kind, round.index, step) == ("fsdp", FAULTS.index("SIGKILL"), done + 4):
            round.checkpointer.save(step, state)


def copy_s(nbytes: int) -> float:
    """Return how long one thread takes to copy `nbytes` into memory that is already allocated."""
    source, target = bytearray(b"x") * nbytes, memoryview(bytearray(b"y") * nbytes)
    began = time.perf_counter()
    target[:] = source
    return time.perf_counter() - began


def measure(kind: str, layers: int) -> list[Row]:
    with tempfile.TemporaryDirectory() as root:
        flags = ["--nproc=3", "--active-world-size=2", "--granularity=rank"]
        flags += [f"--save={root}/saves", "--save-interval=1000", "--no-plain", "--run-dir=run"]
        rank = [sys.executable, os.path.abspath(__file__), f"--kinds={kind}", f"--layers={layers}", "--as-rank"]
        command = [sys.executable, "-m", "perdure", "run", *flags, "--", *rank]
        subprocess.run(command, cwd=root, env=os.environ | ENVIRONMENT, stdout=sys.stderr, check=True, timeout=RUN_S)
        events = sorted(map(json.loads, Path(root, "events").read_text().splitlines()))
    most = {(name, index): value for name, index, value in events}
    plain_s, rows = copy_s(most["bytes", 0]), list[Row]()
    for index, fault in enumerate(FAULTS, 1):
        case = f"{kind} {most['bytes', 0] / 1e6:.0f} MB, {fault}"
        rescue_s, restore_s = most["entered", index] - most["fault", index], most["restore", index]
        finished = most["finished", index]
        next_step_s = most[f"step {finished + 1}", index] - most["fault", index]
        usual_step_s = most[f"step {finished - 1}", index - 1] - most[f"step {finished - 2}", index - 1]
        rows += [
            Row(case, "fault to the next finished step", "ms", [next_step_s * 1e3], [usual_step_s * 1e3], "a step"),
            Row(case, "the script's build", "ms", [(most["built", index] - most["entered", index]) * 1e3], [], ""),
            Row(case, "abort and rescue", "ms", [rescue_s * 1e3], [], ""),
            Row(case, "restore", "ms", [restore_s * 1e3], [], ""),
            Row(case, "both", "ms", [(rescue_s + restore_s) * 1e3], [plain_s * 1e3], "a plain copy"),
            Row(case, "finished steps lost", "steps", [finished - most["resumed", index]], [], ""),
        ]
    return rows


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--kinds", nargs="+", choices=("ddp", "fsdp"), default=["ddp", "fsdp"])
    parser.add_argument("--layers", nargs="+", type=int, default=[3, 30], help="each adds 54 MB of state")
    parser.add_argument("--as-rank", action="store_true", help="run as a rank of the job that this benchmark starts")
    options = parse_options(parser, kinds=["ddp"], layers=[1])
    if options.as_rank:
        import torch._dynamo  # so that the hot spare has imported all that a round needs
        import torch.distributed.fsdp  # noqa: F401
        from transformers import LlamaForCausalLM  # noqa: F401

        import perdure

        perdure.resilient(lambda round: train(round, options.kinds[0], options.layers[0]))()
        return
    isolate_network()
    rows = [row for kind in options.kinds for layers in options.layers for row in measure(kind, layers)]
    report("recovery_size", rows, options.json)


if __name__ == "__main__":
    main()
