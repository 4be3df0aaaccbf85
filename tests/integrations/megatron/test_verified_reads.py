"""No damaged record of a checkpoint reaches a training, whichever load reads it."""

import contextlib
import pickle
import pickletools
import tarfile
import zipfile
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io.format import torch_records
from perdure.checkpoint_io.format.torch_records import records_by_file
from perdure.integrations.megatron.checkpoints.directory import content_damage, visible_damage
from perdure.integrations.megatron.checkpoints.native_format import store_origin
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate
from perdure.integrations.megatron.checkpoints.resume import verified_reads
from perdure.integrations.megatron.checkpoints.resume.loading import DamagedCheckpoint
from perdure.protocol.patching.patches import Patches

from ...checkpoint_io.sample_checkpoints import flip_bit
from ...mentions import Mentions
from ...tree import ROOT
from . import lm_jobs
from .jobs import BRIDGES, options, reports, resumed_from, weights
from .writer_jobs import lines, run

WEIGHT = torch.arange(4096.0)


def flip_in_largest_record(checkpoint, pattern="*.distcp"):
    files = records_by_file(checkpoint)
    records = [(record, path) for path in checkpoint.glob(pattern) for record in files.get(path.name, ())]
    record, path = max(records, key=lambda each: each[0].length)
    flip_bit(path, 8 * (record.offset + record.length // 2))


def flip_in_last_layer(checkpoint):
    """Damage a weight that only the last stage of a pipeline reads."""
    places = dcp.FileSystemReader(checkpoint).read_metadata().storage_data
    indices = [index for index in places if index.fqn == "decoder.layers.mlp.linear_fc1.weight"]
    place = places[max(indices, key=lambda index: index.offset)]
    flip_bit(checkpoint / place.relative_path, 8 * (place.offset + place.length // 2))


def shrink_chunk(checkpoint, name):
    """Flip the lowest set bit of a chunk's size in the metadata."""
    path = checkpoint / ".metadata"
    content = path.read_bytes()

    def last_size(content):
        return pickle.loads(content).state_dict_metadata[name].chunks[0].sizes[-1]

    size = last_size(content)
    bit = (size & -size).bit_length() - 1
    for opcode, value, position in pickletools.genops(content):
        if opcode.name.startswith("BININT") and value == size:
            flip_bit(path, 8 * (position + 1) + bit)
            if last_size(path.read_bytes()) < size:
                return
            path.write_bytes(content)
    pytest.fail(f"the metadata has no size of {name}")


@pytest.fixture
def refusals(monkeypatch):
    reasons = []
    monkeypatch.setattr(verified_reads, "refuse_script", reasons.append)
    return reasons


@contextlib.contextmanager
def in_round(chosen=None):
    with Patches() as patches:
        verified_reads.verify_reads(patches, SimpleNamespace(chosen=chosen))
        yield


def loaded(checkpoint, **state):
    dcp.load(state, checkpoint_id=checkpoint, no_dist=True)
    return state


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("in_memory", [0, torch_records.IN_MEMORY])
def test_only_damage_in_the_resumed_checkpoint_allows_a_restart(tmp_path, monkeypatch, refusals, in_memory):
    monkeypatch.setattr(torch_records, "IN_MEMORY", in_memory)
    chosen = ResumeCandidate(4, None, str(tmp_path))
    base = tmp_path / "base"
    with in_round(chosen):
        for checkpoint, expected in ((chosen.path, []), (base, [Mentions(str(base), "corrupt in bytes")])):
            dcp.save({"step": 4, "weight": WEIGHT}, checkpoint_id=checkpoint, no_dist=True)
            assert torch.equal(loaded(checkpoint, weight=torch.empty(4096))["weight"], WEIGHT)
            flip_in_largest_record(checkpoint)
            assert loaded(checkpoint, step=0) == {"step": 4}, "a fine-tuning does not read the optimizer's state"
            with pytest.raises(dcp.CheckpointException, match="is damaged"):
                loaded(checkpoint, weight=torch.empty(4096))
            assert refusals == expected


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_changed_metadata_is_damage_unless_another_save_has_written_it(tmp_path):
    chosen = ResumeCandidate(4, Origin(), str(tmp_path))
    dcp.save({"weight": WEIGHT[:3072]}, checkpoint_id=chosen.path, no_dist=True)
    store_origin(chosen)
    assert visible_damage(chosen.path) is None
    shrink_chunk(chosen.path, "weight")
    assert visible_damage(chosen.path) == Mentions(".metadata has changed")
    dcp.save({"weight": WEIGHT}, checkpoint_id=chosen.path, no_dist=True)
    assert visible_damage(chosen.path) is None


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_metadata_that_a_tool_has_edited_is_no_damage_but_a_truncated_one_is(tmp_path):
    chosen = ResumeCandidate(4, Origin(), str(tmp_path))
    dcp.save({"weight": WEIGHT, "obsolete": WEIGHT}, checkpoint_id=chosen.path, no_dist=True)
    store_origin(chosen)
    path = chosen.path / ".metadata"
    metadata = pickle.loads(path.read_bytes())
    del metadata.state_dict_metadata["obsolete"]
    path.write_bytes(pickle.dumps(metadata))
    assert visible_damage(chosen.path) is None
    path.write_bytes(path.read_bytes()[:-1])
    assert visible_damage(chosen.path) == Mentions(".metadata")


def test_the_stored_digest_of_the_metadata_is_compared(tmp_path):
    with tarfile.open(ROOT / "tests/stored/megatron-metadata-1.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    checkpoint = tmp_path / "iter_0000004"
    assert visible_damage(checkpoint) is None
    shrink_chunk(checkpoint, "weight")
    assert visible_damage(checkpoint) == Mentions(".metadata has changed")


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_records_without_crcs_load(tmp_path):
    with torch.utils.serialization.config.patch({"save.compute_crc32": False}):
        dcp.save({"weight": WEIGHT}, checkpoint_id=tmp_path, no_dist=True)
    with in_round():
        assert torch.equal(loaded(tmp_path, weight=torch.empty(4096))["weight"], WEIGHT)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_base_model_of_perdures_writer_is_compared_with_its_digests(tmp_path, refusals):
    with tarfile.open(ROOT / "tests" / "stored" / "megatron-standby-1.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    (checkpoint,) = tmp_path.glob("standby_*")
    entries = dcp.FileSystemReader(checkpoint).read_metadata().state_dict_metadata
    tensors = {name: each for name, each in entries.items() if isinstance(each, dcp.TensorStorageMetadata)}
    state = {name: torch.empty(each.size, dtype=each.properties.dtype) for name, each in tensors.items()}
    with in_round():
        loaded(checkpoint, **state)
        flip_in_largest_record(checkpoint, "*_0.distcp")
        with pytest.raises(dcp.CheckpointException):
            loaded(checkpoint, **state)
    assert refusals == [Mentions("digest differs")]


@pytest.mark.parametrize("name", ["common.pt", "mp_rank_01/model_optim_rng.pt"])
def test_files_that_megatron_reads_with_torch_load_are_verified(tmp_path, refusals, name):
    chosen = ResumeCandidate(4, None, str(tmp_path))
    path = chosen.path / name
    path.parent.mkdir(parents=True)
    with in_round(chosen):
        torch.save(WEIGHT, path)
        assert torch.equal(torch.load(path), WEIGHT)
        flip_bit(path, 8 * 8000)
        with pytest.raises(DamagedCheckpoint, match=name):
            torch.load(path)
    assert refusals == []


def test_the_ranks_share_the_files_of_the_format_torch(tmp_path):
    for name in ("mp_rank_00", "mp_rank_01"):
        (tmp_path / name).mkdir()
        torch.save(WEIGHT, tmp_path / name / "model_optim_rng.pt")
    flip_bit(tmp_path / "mp_rank_01" / "model_optim_rng.pt", 8 * 8000)
    assert [content_damage(tmp_path, rank, 2) for rank in range(2)] == [None, Mentions("mp_rank_01")]


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_bridge_falls_back_from_its_own_checkpoints_but_not_from_a_base_model(pretrain, plain):
    given = options("pp", train={"train_iters": 6}, checkpoint={"save_interval": 2} | BRIDGES)
    first = plain(given, home="home")
    expected = weights(first)
    root = first.home / "checkpoints"
    for step in (4, 6):
        flip_in_last_layer(root / f"iter_{step:07d}")
    files = sorted(root.rglob("*"))

    only_base = {"pretrained_checkpoint": str(root), "save": None, "load": None}
    job = run(pretrain, options("pp", checkpoint=only_base), 1, home="tuned")
    assert job.reason() == Mentions("iter_0000006 is damaged", "__1_0.distcp")
    assert not (job.home / "reports.jsonl").exists()
    assert sorted(root.rglob("*")) == files

    job = run(pretrain, given, max_iterations=2)
    assert lines(job, "is damaged, and is not used") == [Mentions("iter_0000006"), Mentions("iter_0000004")]
    assert resumed_from(job) == [0, 2]
    assert (len(reports(job, "end")), weights(job)) == (4, expected)


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.xdist_group("bridge")
def test_bridge_falls_back_from_a_checkpoint_with_changed_metadata(pretrain):
    given = options(train={"train_iters": 4}, checkpoint=BRIDGES | {"save_interval": 2, "async_save": True})
    first = run(pretrain, given, nproc=1)
    expected = weights(first)
    shrink_chunk(first.home / "checkpoints/iter_0000004", "decoder.layers.mlp.linear_fc1.weight")
    job = run(pretrain, given, nproc=1)
    assert weights(job) == expected
    assert lines(job, "is damaged, and is not used") == [Mentions("iter_0000004", ".metadata")]


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("layout", ["torch_dist", "torch"])
def test_megatron_lm_falls_back_from_its_own_checkpoint_but_not_from_a_base_model(pretrain, plain, layout):
    common = f"--train-iters 4 --ckpt-format {layout}"
    given = {"arguments": f"{common} --save checkpoints --load checkpoints --save-interval 2"}
    first = plain(given, nproc=1, home="home", script=lm_jobs.SCRIPT)
    expected = weights(first)
    newest = first.home / "checkpoints/iter_0000004"
    if layout == "torch":
        path = newest / "mp_rank_00/model_optim_rng.pt"
        with zipfile.ZipFile(path) as archive:
            tensor = max(
                (each for each in archive.infolist() if "/data/" in each.filename), key=lambda each: each.file_size
            )
        flip_bit(path, 8 * (tensor.header_offset + tensor.file_size // 2))
    else:
        flip_in_last_layer(newest)

    tuning = f"{common} --pretrained-checkpoint {newest.parent} --save tuned --load tuned --save-interval 2"
    job = lm_jobs.run(pretrain, {"arguments": tuning}, 1, nproc=1, home="tuned")
    assert job.reason() == Mentions("iter_0000004 is damaged")

    job = lm_jobs.run(pretrain, given, nproc=1)
    assert (resumed_from(job), weights(job)) == ([0, 2], expected)


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.xdist_group("bridge")
def test_a_damaged_base_model_of_perdures_writer_costs_no_checkpoint_of_the_adapters(pretrain):
    base = run(pretrain, options(train={"train_iters": 3}), nproc=1, home="base").home / "checkpoints"

    def tune(code, **train):
        given = options(train={"train_iters": 6} | train, checkpoint={"pretrained_checkpoint": str(base)})
        return run(pretrain, given | {"lora": True}, code, nproc=1)

    adapters = tune(0, exit_interval=4).home / "checkpoints/iter_0000004"
    files = sorted([*adapters.iterdir(), *base.rglob("*")])
    flip_in_last_layer(base / "iter_0000003")
    assert tune(1).reason() == Mentions("iter_0000003 is damaged")
    assert sorted([*adapters.iterdir(), *base.rglob("*")]) == files
    flip_in_last_layer(base / "iter_0000003")  # that repairs it
    assert resumed_from(tune(0)) == [0, 4]
