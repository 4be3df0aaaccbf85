"""The parts of Bridge's checkpoints that need no Megatron."""

import itertools
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from perdure import checkpoint_io
from perdure.checkpoint_io.format.extra_files import EXTRA_FILES, pack_files, read_extra_files, write_extra_files
from perdure.checkpoint_io.format.sidecar import BadFormat, digest_of
from perdure.checkpoint_io.state.values import dump
from perdure.integrations.megatron.bridge import checkpointing as bridge_checkpoints
from perdure.integrations.megatron.checkpoints.megatron_writer.guarded_saves import MegatronSaves
from perdure.integrations.megatron.checkpoints.native_format import verify_integrity
from perdure.integrations.megatron.checkpoints.origin import Origin, decode_origin
from perdure.integrations.megatron.checkpoints.perdure_writer.own_weights import blocks_of

STORED_ORIGIN = (
    '{"options":{"ckpt_step":4},"created":2.5,"lacks":["rng"],"layout":"","checkpoint_version":0.0,"format":1}'
)
STORED_FILES = {"tokenizer/vocab.json": "eJyrrgUAAXUA+Q=="}


@pytest.mark.parametrize("shape", [(), (5,), (3, 4), (4, 1), (2, 3, 4)])
def test_blocks_hold_exactly_their_range(shape):
    numbers = torch.arange(torch.Size(shape).numel()).reshape(shape)
    for start, end in itertools.combinations_with_replacement(range(numbers.numel() + 1), 2):
        blocks = [numbers[tuple(slice(*each) for each in block)] for block in blocks_of(shape, start, end)]
        assert [each for block in blocks for each in block.flatten().tolist()] == list(range(start, end))
        assert len(blocks) <= max(2 * len(shape) - 1, 1)


def saved_files(directory, value):
    data, _ = dump(value)
    (directory / "__0_1.distcp").write_bytes(data)
    return read_extra_files(
        directory, [SimpleNamespace(fqn=EXTRA_FILES, file=1, at=0, length=len(data), digest=digest_of(data))]
    )


def test_the_stored_formats_open(tmp_path):
    assert decode_origin(STORED_ORIGIN) == Origin({"ckpt_step": 4}, 2.5, ("rng",))
    write_extra_files(tmp_path, saved_files(tmp_path, STORED_FILES))
    assert (tmp_path / "tokenizer/vocab.json").read_text() == "{}"


@pytest.mark.parametrize("value", [pack_files({"../outside": b""}), {"name": SimpleNamespace()}, 7])
def test_extra_files_are_only_files_inside_the_checkpoint(tmp_path, value):
    with pytest.raises(BadFormat):
        saved_files(tmp_path, value)


def test_an_optimizer_that_writes_its_own_file_gets_no_local_checkpoint(monkeypatch):
    def save_checkpoint():
        pytest.fail("its file would not belong to the checkpoint's step")

    logged = []
    monkeypatch.setattr("perdure.integrations.megatron.settings.report_warning", logged.append)  # once per job
    checkpoint = SimpleNamespace(non_persistent_ckpt_type="local", save="run", async_save=False)
    framework = SimpleNamespace(config=SimpleNamespace(checkpoint=checkpoint))
    saves = MegatronSaves(SimpleNamespace(rank=0), framework, Origin())
    saves.save_locally(save_checkpoint, checkpoint, SimpleNamespace(save_state_dict_to_file=print))
    assert [text.partition(",")[0] for text in logged] == ["no local checkpoints are saved"]


class CheckpointConfig(SimpleNamespace):
    save_interval, storage_writers_per_rank = 4, 1


@pytest.mark.parametrize(
    ("fields", "events", "reason"),
    [
        ({}, ["on_train_end"], ""),
        ({"verify_integrity": True}, [], ""),
        ({"save_optim": False}, [], "checkpoint.save_optim = False"),
        ({"save_interval": 0}, [], "save_interval is 0"),
        ({"storage_writers_per_rank": 4}, [], "would ignore checkpoint.storage_writers_per_rank = 4"),
        ({}, ["on_checkpoint_save"], "without the script's on_checkpoint_save"),
    ],
)
def test_the_default_writer_overrides_nothing(monkeypatch, fields, events, reason):
    monkeypatch.setitem(sys.modules, "megatron.bridge.package_info", SimpleNamespace(__version__="0.8.0"))
    config = SimpleNamespace(checkpoint=CheckpointConfig(**fields), model=None, mixed_precision=None)
    why = bridge_checkpoints._objection_to_default(config, SimpleNamespace(has_callbacks=events.__contains__))
    assert reason in why if reason else not why


@pytest.mark.parametrize(("precision", "with_consent"), [({"fp8": "e4m3"}, ""), ({"fp16": True}, "fp16")])
def test_a_precision_that_keeps_bridges_writer_is_known_before_the_first_round(monkeypatch, precision, with_consent):
    monkeypatch.setitem(sys.modules, "megatron.bridge.package_info", SimpleNamespace(__version__="0.8.0"))
    model = SimpleNamespace(fp8=None, fp16=False)
    config = SimpleNamespace(checkpoint=CheckpointConfig(), model=model, mixed_precision=SimpleNamespace(**precision))
    assert next(iter(precision)) in bridge_checkpoints._objection_to_default(config, None)
    monkeypatch.setenv("PERDURE_MEGATRON_UNTESTED", "true")
    why = bridge_checkpoints._objection_to_default(config, None)
    assert with_consent in why if with_consent else not why


@pytest.mark.parametrize(("recipe", "is_offered"), [("delayed", False), ("mxfp8", True)])
def test_the_untested_writer_is_not_offered_for_delayed_scaling(monkeypatch, recipe, is_offered):
    monkeypatch.setitem(sys.modules, "megatron.bridge.package_info", SimpleNamespace(__version__="0.8.0"))
    model = SimpleNamespace(fp8=None, fp8_recipe="delayed")
    precision = SimpleNamespace(fp8="hybrid", fp8_recipe=recipe)
    config = SimpleNamespace(checkpoint=CheckpointConfig(), model=model, mixed_precision=precision)
    why = bridge_checkpoints._objection_to_default(config, None)
    assert "model.fp8 = hybrid" in why
    assert ("--megatron-untested" in why) == is_offered


def test_verify_integrity_checks_a_checkpoint_of_perdure_by_its_own_checksums(tmp_path, request):
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    request.addfinalizer(torch.distributed.destroy_process_group)
    checkpoint_io.save({"w": torch.full((64,), 7, dtype=torch.uint8)}, checkpoint_id=tmp_path / "ours")
    round = mock.MagicMock(rank=0, world_size=1)
    verify_integrity(round, pytest.fail, str(tmp_path / "ours"))
    round.pause.assert_called_once_with(max=round.settings.save_timeout)
    shard = tmp_path / "ours/__0_0.distcp"
    shard.write_bytes(shard.read_bytes().replace(b"\7" * 64, b"\6" * 64))
    with pytest.raises(ValueError, match="is damaged"):
        verify_integrity(round, pytest.fail, str(tmp_path / "ours"))
    left_to_megatron = []
    verify_integrity(round, left_to_megatron.append, str(tmp_path))
    assert left_to_megatron == [str(tmp_path)]
