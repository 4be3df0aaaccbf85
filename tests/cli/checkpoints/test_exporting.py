"""`perdure checkpoints export`: the saved weights bit for bit, or nothing."""

import io
import json
import os
import shutil
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from perdure import checkpoint_io
from perdure.checkpoint_io.api import drop_in
from perdure.checkpoint_io.export import model_files
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.restore.read_watch import ReadProgress
from perdure.integrations.huggingface.tokenizer import stored_tokenizer

from ...checkpoint_io.ranks import run_ranks
from ...checkpoint_io.sample_checkpoints import flip_bit
from ...warm import run_warm
from ..checkpoint_directories import call

STORED = Path(__file__).parents[2] / "stored"


def exported(folder):
    """Return the tensors of an export, after checking its index."""
    index = json.loads((folder / "model.safetensors.index.json").read_text())
    files = {path.name: load_file(path) for path in folder.glob("*.safetensors")}
    assert index["weight_map"] == {name: file for file, tensors in files.items() for name in tensors}
    tensors = {name: each for inside in files.values() for name, each in inside.items()}
    assert index["metadata"]["total_size"] == sum(each.nbytes for each in tensors.values())
    return tensors


def assert_same(found, wanted):
    torch.testing.assert_close(found, dict(wanted), rtol=0, atol=0)


@pytest.fixture
def export(capsys, tmp_path):
    """Return a function that exports a checkpoint, and returns the tensors, or the message if nothing was written."""

    def run(source, *options, tier="--save"):
        shutil.rmtree(to := tmp_path / "exports" / "out", ignore_errors=True)
        code, run.output, error = call(capsys, "export", tier, source, to, *options)
        assert (code, [path.name for path in to.parent.glob("*")]) in ((0, ["out"]), (1, [])), error
        return error if code else exported(to)

    return run


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Return a directory with a checkpoint `mixed` of these weights, and a checkpoint `odd`."""
    folder, embedding = tmp_path_factory.mktemp("saved"), torch.randn(300, 7)
    weights = {"mask": torch.tensor([True, False, True]), "half": torch.randn(3).half(), "embedding": embedding}
    weights |= {"head": embedding, "count": torch.tensor(2**40 + 1), "empty": torch.zeros(0, 3)}
    weights |= {"turned": torch.randn(5, 4, 3).permute(2, 0, 1)}
    state = {"model": {f"module.{name}": each for name, each in weights.items()} | {"module._extra_state": "text"}}
    checkpoint_io.save(state | {"ema": {"w": torch.tensor([1e30])}}, checkpoint_id=folder / "mixed")
    odd = {
        "complex": {"w": torch.zeros(1, dtype=torch.complex128)},
        "twice": {"_orig_mod.w": embedding, "w": embedding},
    }
    checkpoint_io.save(odd, checkpoint_id=folder / "odd")
    drop_in.close()
    return folder, weights


def test_shards_blocks_and_dtypes(saved, export, monkeypatch):
    folder, weights = saved
    assert_same(export(folder / "mixed"), weights)
    assert 'not tensors: "model.module._extra_state"\nother entries, which --entry selects: "ema"' in export.output
    monkeypatch.setattr(model_files, "CHUNK", 8)  # a batch then holds only a part of the embedding
    narrow = {name: each.bfloat16() if each.is_floating_point() else each for name, each in weights.items()}
    assert_same(export(folder / "mixed", "--dtype", "bf16", "--max-shard-size", "4.3kB"), narrow)
    assert "[3/4] model-00003-of-00003.safetensors" in export.output


def test_refusals_leave_nothing(saved, export, tmp_path):
    folder, _ = saved
    assert "too large for torch.float16" in export(folder / "mixed", "--entry=ema", "--dtype=float16")
    assert "no type for torch.complex128" in export(folder / "odd", "--entry=complex")
    assert "two tensors would get this name" in export(folder / "odd", "--entry=twice")
    assert "saved by ranks 0 to 0" in export(folder / "mixed", "--rank=1")
    assert "is a single checkpoint" in export(folder / "mixed", "--step=5")
    for name, problem in (("__0_0.distcp", "are corrupt"), ("manifest.json", "manifest")):
        flip_bit(shutil.copytree(folder / "mixed", tmp_path / name) / name, 800)
        assert problem in export(tmp_path / name)


def test_an_empty_directory_is_filled_and_nothing_is_overwritten(saved, capsys, tmp_path):
    inode = tmp_path.stat().st_ino
    assert call(capsys, "export", "--save", saved[0] / "mixed", tmp_path)[0] == 0
    assert (tmp_path.stat().st_ino, len(os.listdir(tmp_path))) == (inode, 2)
    for to in (tmp_path, tmp_path / "model.safetensors"):
        code, _, error = call(capsys, "export", "--save", saved[0] / "mixed", "--entry=ema", to)
        assert (code, "never overwrites" in error) == (1, True)
    assert_same(exported(tmp_path), saved[1])


@pytest.mark.parametrize("sample", ["format1-dce0f70", "format1-782fc1d", "format2-328f39a", "local-328f39a"])
def test_released_formats_and_the_local_tier(sample, export, tmp_path):
    source = shutil.copytree(STORED / "checkpoints" / sample, tmp_path / "tier" / sample)
    is_local = sample.startswith("local")
    found = export(source.parent, tier="--local") if is_local else export(source)
    step = 35.0 if is_local else 30.0
    assert_same(found, {"weight": torch.full((64,), step), "half": torch.full((4, 4), step, dtype=torch.bfloat16)})


def test_tensors_that_differ_between_ranks_need_a_rank(export):
    samples = STORED / "checkpoints"
    assert export(samples / "format1-sharded", "--entry=large")["shard"].unique().tolist() == [0]
    for source in (samples / "format2", samples / "format1-lossy" / "iter_0000030"):
        assert '"large.shard": the 2 ranks saved different data' in export(source, "--entry=large")
    for rank in range(2):
        found = export(samples / "format2", "--entry=large", "--rank", rank)
        assert_same(found, {"shard": torch.full((17_000,), float(rank)), "replica": torch.full((17_000,), 5.0)})


def test_an_older_checkpoint_is_exported_only_on_request(export, tmp_path):
    source = shutil.copytree(STORED / "checkpoints" / "format2", tmp_path / "save")
    mark_bad(shutil.copytree(source / "iter_0000030", source / "iter_0000040"), "no good")
    assert "iter_0000040 is not usable (no good); export the newest complete checkpoint with --step 30" in export(
        source
    )
    assert "no complete checkpoint of step 40" in export(source, "--step=40")
    assert list(export(source, "--step=30")) == ["weight", "bias"]


def test_the_parts_of_a_quantized_tensor_are_refused(export):
    contents = checkpoint_io.read_back(STORED / "entries-1", trust=True)
    name = next(each for each in contents["__subclass__"] if contents["__subclass__"][each][1] is not None)
    assert "parts of a tensor subclass" in export(STORED / "entries-1", "--entry", name.rpartition(".")[0] or name)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")  # from dcp.save of torch 2.8
def test_a_checkpoint_of_torch_needs_trust(saved, export, tmp_path):
    dcp.save({"model": saved[1]}, checkpoint_id=tmp_path / "dcp")
    assert "add --trust" in export(tmp_path / "dcp")
    assert_same(export(tmp_path / "dcp", "--trust"), saved[1])


LAYOUTS = """
import copy, sys, torch, torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from perdure import checkpoint_io

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(66, 300), nn.Linear(300, 66), nn.Linear(3, 1), nn.Linear(3, 1), nn.BatchNorm1d(2))
net[3].weight = net[2].weight
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
ddp, both, hybrid, diverged, stage = (copy.deepcopy(net) for _ in range(5))
ddp[0] = checkpoint_wrapper(ddp[0])
ddp = torch.compile(nn.parallel.DistributedDataParallel(ddp), backend="eager")
ddp.module[4].running_mean += rank
parallelize_module(both, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
fully_shard(both, mesh=mesh["dp"])
fully_shard(hybrid, mesh=mesh)
diverged[2].bias.data += rank == 3
split = {"weight": net[0].weight.chunk(4)[rank]}
stage = {name: each for name, each in stage.state_dict().items() if int(name[0]) % 4 == rank}
apart = parallelize_module(nn.Linear(4, 4), mesh["tp"], ColwiseParallel())
apart.weight.data.to_local().add_(rank // 2)
state = dict(ddp=ddp, both=both, hybrid=hybrid, stage=stage, diverged=diverged, split=split, apart=apart)
checkpoint_io.save(state, checkpoint_id=sys.argv[1] + "/saved")
if rank == 0:
    torch.save(net.state_dict(), sys.argv[1] + "/net.pt")
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_parallel_layouts(export, tmp_path, monkeypatch):
    ranks = run_ranks(4, LAYOUTS, str(tmp_path))
    assert [each.code for each in ranks] == [0] * 4, ranks
    monkeypatch.setattr(model_files, "CHUNK", 1000)  # blocks then cut across the ranks' chunks
    for entry in ("ddp", "both", "hybrid", "stage"):
        assert_same(export(tmp_path / "saved", "--entry", entry), torch.load(tmp_path / "net.pt"))
    for name in ("diverged.2.bias", "split.weight", "apart.weight"):
        assert f'"{name}": the 4 ranks saved different' in export(tmp_path / "saved", "--entry", name.split(".")[0])


MEASURED = """
import sys, torch
from perdure import checkpoint_io
from perdure.cli.main import main
from perdure.checkpoint_io.export import model_files

def kilobytes(field):
    return next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith(field))

checkpoint_io.save({"model": {"large": torch.zeros(48, 1 << 20), "small": torch.zeros(3)}}, checkpoint_id="saved")
checkpoint_io.api.drop_in.close()
open("/proc/self/clear_refs", "w").write("5")
before = kilobytes("VmRSS")
assert main("checkpoints export --save saved --dtype bf16 --max-shard-size 64MiB out".split()) == 0
print(kilobytes("VmHWM") - before)
"""


@pytest.mark.slow
@pytest.mark.release
def test_memory_stays_within_a_shard_even_for_a_larger_tensor(memory):
    done = run_warm([sys.executable, "-c", MEASURED], cwd=memory)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout.split()[-1]) < 64 << 10


def test_small_tensors_of_format_1_are_compared_although_they_have_no_checksums(export):
    found = export(STORED / "checkpoints" / "format1-sharded")
    torch.testing.assert_close(found, {"weight": torch.full((1, 2), 0.999), "bias": torch.full((1,), 0.999)})


def test_small_files_read_the_checkpoint_at_most_twice(export, tmp_path, monkeypatch):
    weights = {f"w{number}": torch.randn(64, 1024) for number in range(24)}
    checkpoint_io.save({"model": weights}, checkpoint_id=tmp_path / "iter_0000000")
    drop_in.close()
    counts = []
    monkeypatch.setattr(ReadProgress, "add", lambda _, nbytes: counts.append(nbytes))
    assert_same(export(tmp_path / "iter_0000000", "--max-shard-size", "1MB"), weights)
    assert 1 < sum(counts) / sum(each.nbytes for each in weights.values()) <= 2


def saved_with(folder, fields, entries=()):
    """Return a checkpoint of a described model."""
    description = json.dumps({"format": 1, "configs": {"config.json": {}}, **fields})
    state = {"model": {"w": torch.ones(2)}, model_files.DESCRIPTION: description, **dict(entries)}
    checkpoint_io.save(state, checkpoint_id=folder / "described")
    drop_in.close()
    return folder / "described"


def trainer_with(tokenizer, collator=None):
    return SimpleNamespace(processing_class=tokenizer, data_collator=collator)


@pytest.mark.parametrize("is_in_collator", [False, True])
def test_the_tokenizers_files_are_exported_beside_the_model(capsys, tmp_path, is_in_collator):
    def save_pretrained(directory):
        Path(directory, "templates").mkdir()
        for name in ("tokenizer.json", "templates/a.jinja", "templates/b.jinja", "config.json"):
            Path(directory, name).write_text(name)

    tokenizer = SimpleNamespace(save_pretrained=save_pretrained)
    trainer = trainer_with(None, SimpleNamespace(tokenizer=tokenizer)) if is_in_collator else trainer_with(tokenizer)
    source = saved_with(tmp_path, *stored_tokenizer(trainer))
    (to := tmp_path / "empty").mkdir()
    code, output, error = call(capsys, "export", "--save", source, to)
    assert code == 0, error
    assert exported(to).keys() == {"w"}
    for name in ("tokenizer.json", "templates/a.jinja", "templates/b.jinja"):
        assert (to / name).read_text() == name
    assert json.loads((to / "config.json").read_text()) == {}
    assert "no tokenizer" not in output
    assert "other entries" not in output


def test_the_stored_tokenizer_is_exported(export, tmp_path):
    assert_same(export(STORED / "tokenizer-1"), {"w": torch.ones(2)})
    for name in ("tokenizer.json", "templates/a.jinja"):
        assert (tmp_path / "exports" / "out" / name).read_text() == name


@pytest.mark.parametrize(
    ("trainer", "why"),
    [
        (None, "an earlier release of perdure has saved the checkpoint"),
        (trainer_with(None), "the Trainer had no processing_class"),
        (trainer_with(SimpleNamespace(save_pretrained=os.mkdir)), "the job could not save it (FileExistsError"),
    ],
)
def test_an_export_without_a_tokenizer_says_why(export, tmp_path, trainer, why):
    stored = ({}, {}) if trainer is None else stored_tokenizer(trainer)
    assert export(saved_with(tmp_path, *stored)).keys() == {"w"}
    assert f"the export has no tokenizer or processor, because {why}" in export.output


@pytest.mark.parametrize(("name", "why"), [("../outside", "outside the export"), (None, "holds no tokenizer")])
def test_a_wrong_archive_exports_nothing(export, tmp_path, name, why):
    buffer = io.BytesIO(b"no archive")
    if name:
        with zipfile.ZipFile(buffer, "w") as archive:
            archive.writestr(name, "")
    entries = {"perdure_tokenizer.0": torch.frombuffer(bytearray(buffer.getvalue()), dtype=torch.uint8)}
    assert why in export(saved_with(tmp_path, {"tokenizer": "perdure_tokenizer.0"}, entries))
