"""A resume warns if its consumed samples are no longer the first ones, and only then. The datasets are Megatron's."""

import shutil
import warnings
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest

from perdure.integrations.megatron import data_order, settings
from perdure.integrations.megatron.checkpoints import sample_order
from perdure.integrations.megatron.checkpoints.origin import BatchSplit, Origin, decode_origin
from perdure.integrations.megatron.data_order import CYCLIC_SAMPLER, ORDERED_SAMPLERS, Loaded, check_data_order
from perdure.protocol.optional.switches import SAMPLE_ORDER, Handler, Switch
from perdure.protocol.patching.patches import Patches

from ...mentions import Mentions

with warnings.catch_warnings(action="ignore"):
    from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
    from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig
    from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder

CONSUMED = 100
SPLIT = BatchSplit(1, 1, 1)
TOKENIZER = SimpleNamespace(vocab_size=2**15, eod=0, pad=-1, eos=0, unique_identifiers={})
BLEND = {"paths": ["a", "b", "small"], "weights": [50, 48, 2]}
FIRST_TOKENS = {"a": 1, "b": 1001, "c": 2001}


def write_documents(path, first_token, documents):
    files = IndexedDatasetBuilder(f"{path}.bin", dtype=np.uint16)
    for token in range(first_token, first_token + documents):
        files.add_document(np.full(8, token), [8])
    files.finalize(f"{path}.idx")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RANK", "0")
    (tmp_path / "data").mkdir()
    for name, token in FIRST_TOKENS.items():
        write_documents(f"data/{name}", token, 400)
    write_documents("data/small", 3001, 10)
    shutil.copytree("data", "moved")


def build(size=200, paths=("a",), weights=None, root="data", **options):
    options = {"random_seed": 1, "sequence_length": 8, "split": "100,0,0", "path_to_cache": "cache"} | options
    masks = {"reset_position_ids": False, "reset_attention_mask": False, "eod_mask_loss": False}
    blend = [f"{root}/{path}" for path in paths], weights
    config = GPTDatasetConfig(blend=blend, tokenizer=TOKENIZER, **masks, **options)
    return BlendedMegatronDatasetBuilder(GPTDataset, [size, 0, 0], lambda: True, config).build()[0]


def consumed_samples(dataset):
    return [dataset[position]["tokens"].tolist() for position in range(CONSUMED)]


@pytest.fixture
def start(monkeypatch):
    """Return a function that builds a round's loader, and returns the stored origin and the warnings."""

    def start(dataset, saved=None, sampler=ORDERED_SAMPLERS[0]):
        logged = []
        monkeypatch.setattr(settings, "report_warning", logged.append)
        monkeypatch.setattr(data_order, "_loaded_origin", lambda round, loaded: saved)
        consumed = 0 if saved is None else CONSUMED
        fields = {"consumed_samples": consumed, "total_samples": len(dataset), "data_sharding": False}
        loader = SimpleNamespace(dataset=dataset, batch_sampler=type(sampler, (), fields)())
        stages = iter([loader, None])  # the second virtual stage reads no data
        module = SimpleNamespace(build_train_valid_test_data_loaders=lambda: (next(stages), None, None))
        config = SimpleNamespace(dataset=dataset.config)
        own = Origin(split=SPLIT, data=data_order.data_options(config))
        with Patches() as patches:
            loaded = Loaded(consumed, None, None, SPLIT)
            check_data_order(patches, module, SimpleNamespace(rank=0), config, 1, lambda: loaded, own)
            assert module.build_train_valid_test_data_loaders()[0] is loader
            module.build_train_valid_test_data_loaders()
        return decode_origin(own.to_json()), logged

    return start


@pytest.mark.parametrize(
    ("first", "changes", "cause"),
    [
        pytest.param({}, {"size": 399}, None, id="longer within the epoch"),
        pytest.param({}, {"size": 600}, "train_iters", id="another epoch"),
        pytest.param({"size": 600}, {"size": 790}, "train_iters", id="the last epoch joins the shuffle"),
        pytest.param({}, {"root": "moved"}, None, id="moved"),
        pytest.param({}, {"paths": ["c"]}, "other datasets", id="other tokens in the same shape"),
        pytest.param({}, {"weights": [1]}, None, id="a blend of one"),
        pytest.param({}, {"random_seed": 2}, "the seed is 2", id="seed"),
        pytest.param({}, {"sequence_length": 4}, "the sequence length is 4", id="sequence length"),
        pytest.param({}, {"split": "90,10,0"}, "the split is 90,10,0", id="split"),
        pytest.param(BLEND, {"size": 350, "root": "moved"}, None, id="a longer blend that has moved"),
        pytest.param(BLEND, {"size": 600}, "train_iters", id="another epoch of a small dataset"),
        pytest.param(BLEND, {"weights": [49, 49, 2]}, "other weights", id="weights"),
        pytest.param(BLEND, {"paths": ["b", "a", "small"]}, "other datasets", id="exchanged datasets"),
    ],
)
def test_the_warning_follows_the_samples_themselves(start, first, changes, cause):
    before = build(**first)
    after = build(**first | changes)
    assert (consumed_samples(before) == consumed_samples(after)) == (cause is None)
    saved, _ = start(before)
    stored, logged = start(after, saved)
    assert logged == ([] if cause is None else [Mentions(cause, "may repeat some samples")])
    assert start(after, stored)[1] == []


def test_a_change_after_the_consumed_samples_does_not_count():
    def order(last):
        blend = build(size=300, **BLEND)
        blend.dataset_index = np.where(np.arange(len(blend)) == 200, 3, blend.dataset_index)
        blend.datasets.append(build(paths=[last]))
        return sample_order.read_order(blend)

    assert order("a").begins_like(order("c"), 200)
    assert not order("a").begins_like(order("c"), 300)


def test_the_cyclic_sampler_shuffles_a_longer_blend_anew(start):
    saved, _ = start(build(**BLEND), sampler=CYCLIC_SAMPLER)
    assert start(build(**BLEND), saved, CYCLIC_SAMPLER)[1] == []
    assert start(build(size=350, **BLEND), saved, CYCLIC_SAMPLER)[1] == [Mentions("train_iters")]


def test_deferred_indices_have_the_same_order_and_stay_deferred():
    order = sample_order.read_order(build(**BLEND))
    deferred = build(**BLEND, defer_npy_index_mmap=True)
    assert sample_order.read_order(deferred) == order
    assert deferred.dataset_index is None
    assert [part.shuffle_index for part in deferred.datasets] == [None] * 3


def test_a_blend_of_ten_billion_samples_has_few_digests():
    blend = build(**BLEND)
    blend.dataset_index = blend.dataset_sample_index = np.broadcast_to(np.int16(0), 10**10)
    assert len(sample_order.read_order(blend).digests) in range(90, 110)


def test_no_tokens_are_read_from_object_storage(start):
    def remote(size):
        dataset = build(size)
        dataset.dataset_path = "s3://bucket/a"
        dataset.dataset.get = None
        return dataset

    saved, _ = start(remote(200))
    assert start(remote(600), saved)[1] == [Mentions("train_iters")]
    assert start(build(), saved)[1] == []


@pytest.mark.parametrize("lack", ["earlier release", "slow storage", "error"])
def test_the_options_stand_for_an_unknown_order(start, monkeypatch, lack):
    saved, _ = start(build())
    failures = []
    if lack == "earlier release":
        saved.order = None
    elif lack == "slow storage":
        monkeypatch.setattr(sample_order, "time", SimpleNamespace(monotonic=count(step=10).__next__))
    else:
        monkeypatch.setattr(Switch, "handler", Handler("rank 0", failures.append))
        monkeypatch.setattr(SAMPLE_ORDER, "has_failed", False)
        monkeypatch.setattr(sample_order, "_index", None)
    assert start(build(), saved)[1] == []
    assert start(build(random_seed=2), saved)[1] == [Mentions("the seed is 2")]
    assert len(failures) == (lack == "error")


def test_the_digests_are_stored_data():
    assert sample_order.read_order(build(**BLEND)).digests[-1] == 2487542549
