"""Which of Megatron's loaders can continue with another split of the global batch."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron import data_order
from perdure.integrations.megatron.checkpoints.origin import ORIGIN_FILE, BatchSplit
from perdure.integrations.megatron.data_order import CYCLIC_SAMPLER, ORDERED_SAMPLERS, Loaded, disorder
from perdure.protocol.settings import Settings

SAVED = BatchSplit(world_size=4, replicas=4, micro_batch_size=2)
HALF = BatchSplit(world_size=2, replicas=2, micro_batch_size=2)
STORED_ORIGIN = '{"last_step":10,"split":{"world_size":4,"replicas":4,"micro_batch_size":2},"format":1}'


def loader_with(kind, **fields):
    return SimpleNamespace(batch_sampler=type(kind, (SimpleNamespace,), {})(**fields))


@pytest.mark.parametrize("kind", ORDERED_SAMPLERS)
def test_one_order_continues_at_any_size(kind):
    assert not disorder(loader_with(kind), SAVED, HALF)


@pytest.mark.parametrize(
    ("total", "consumed", "is_sharded", "current", "is_exact"),
    [
        (96, 48, True, SAVED, True),
        (96, 48, True, HALF, False),
        (96, 96, True, HALF, True),  # between two epochs
        (100, 96, True, HALF, False),  # the smaller world's epoch is longer
        (96, 48, True, BatchSplit(8, 4, 2), True),  # another tensor parallel size
        (96, 48, True, BatchSplit(4, 4, 1), True),
        (100, 48, True, BatchSplit(4, 4, 1), False),
        (100, 48, False, HALF, True),
        (96, 144, False, HALF, True),
        (100, 144, False, HALF, False),
    ],
)
def test_the_cyclic_loader(total, consumed, is_sharded, current, is_exact):
    loader = loader_with(CYCLIC_SAMPLER, total_samples=total, consumed_samples=consumed, data_sharding=is_sharded)
    assert (not disorder(loader, SAVED, current)) == is_exact


def test_an_external_loader_needs_its_replicas_unless_its_state_is_independent_of_them():
    assert disorder(iter(()), SAVED, HALF)
    assert not disorder(iter(()), SAVED, SAVED)
    assert not disorder(SimpleNamespace(is_save_state_rank_independent=True), SAVED, HALF)


def test_the_saved_split_is_the_checkpoints_or_else_that_of_the_launch(tmp_path):
    round = SimpleNamespace(resume=None, world_size=2, settings=Settings(world_size_divisor_of=8))
    checkpoint = tmp_path / "iter_0000003"
    checkpoint.mkdir()

    def saved_split(root, first_size):
        loaded = Loaded(3, 10, root, HALF)
        return data_order._saved_split(round, loaded, data_order._loaded_origin(round, loaded), first_size)

    assert saved_split(tmp_path, first_size=3) == HALF
    assert saved_split(tmp_path, first_size=5) == SAVED
    (checkpoint / ORIGIN_FILE).write_text(STORED_ORIGIN)
    assert saved_split(tmp_path, first_size=2) == SAVED
    assert saved_split(checkpoint, first_size=2) == SAVED
