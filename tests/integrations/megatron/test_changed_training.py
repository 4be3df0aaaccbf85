"""A later job with other data gets a warning, and one with another model does not resume a finished experiment."""

import json
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints.data_options import changes_of_data, data_options
from perdure.integrations.megatron.checkpoints.origin import Origin, decode_origin, nested_model_digest

from ...suites import in_release
from . import lm_jobs
from .jobs import BRIDGES, DEADLINE_S, options, resumed_from

in_bridge_group = pytest.mark.xdist_group("bridge")

BLEND = (["a", "b"], [1.0, 3.0])
STORED_ORIGIN = (
    '{"format":1,"nested_model":"b7bbcea027de7036","data":{"blend":"d26dae360fbeede3","weights":"c844390fc21c5699",'
    '"split":"98,2,0","seed":"1","seq_length":"16"}}'
)


def options_of(**fields):
    dataset = {"blend": BLEND, "split": "98,2,0", "random_seed": 1, "seq_length": 16} | fields
    return data_options(SimpleNamespace(dataset=SimpleNamespace(**dataset)))


def nested_model(**fields):
    return SimpleNamespace(transformer=SimpleNamespace(**{"num_layers": 2, "hidden_dropout": 0.1} | fields))


@pytest.mark.parametrize(
    ("fields", "changes"),
    [
        ({"blend": (["a", "b", "c"], [1, 1, 1])}, ["the blend has other datasets"]),
        ({"blend": (["b", "a"], [1, 3])}, ["the blend has other datasets"]),
        ({"blend": (["a", "b"], [3, 1])}, ["the blend has other weights"]),
        ({"blend": (["a", "b"], None)}, ["the blend has other weights"]),
        ({"split": "90,10,0"}, ["the split is 90,10,0 instead of 98,2,0"]),
        (
            {"random_seed": 0, "seq_length": 32},
            ["the seed is 0 instead of 1", "the sequence length is 32 instead of 16"],
        ),
        ({"blend": (["a", "b"], [0.25, 0.75])}, []),
        ({"blend": None, "data_path": "1 a 3 b"}, []),
        ({"blend": None, "train_data_path": ["1", "a", "3", "b"]}, []),
        ({"blend": None, "blend_per_split": [BLEND, (["other"], None), None]}, []),
        ({"num_workers": 8}, []),
    ],
)
def test_each_change_of_the_training_data_is_named(fields, changes):
    assert changes_of_data(options_of(), options_of(**fields)) == changes


def test_a_blend_in_a_file_counts_by_its_content(tmp_path):
    path = tmp_path / "blend"
    path.write_text("1 a\n3 b\n")
    assert options_of(blend=None, data_args_path=str(path)) == options_of()
    path.write_text(json.dumps({"train": "1 a 3 b", "valid": "c"}))
    assert options_of(blend=None, per_split_data_args_path=str(path)) == options_of()
    path.unlink()
    assert options_of(blend=None, data_args_path=str(path)) != options_of()


@dataclass
class Source:
    path_or_dataset: str = "json"
    split: str | None = None
    load_kwargs: dict | None = None


def fine_tuning(**fields):
    return options_of(blend=None, **fields)


@pytest.mark.parametrize("field", ["hf_dataset", "source"])
@pytest.mark.parametrize(
    "other",
    [
        Source("csv", load_kwargs={"data_files": ["a"]}),
        Source(split="train[:10]", load_kwargs={"data_files": ["a"]}),
        Source(load_kwargs={"data_files": ["b"]}),
        [Source(load_kwargs={"data_files": ["a"]}), Source("csv")],
    ],
)
def test_another_source_of_a_fine_tuning_is_named(field, other):
    saved = fine_tuning(**{field: Source(load_kwargs={"data_files": ["a"]})})
    assert changes_of_data(saved, fine_tuning(**{field: other})) == ["the dataset has another source"]


def test_a_source_counts_without_its_credentials_and_its_form():
    first = Source(load_kwargs={"data_files": "a", "revision": "1", "token": "secret", "features": object()})
    arguments = {"features": object(), "revision": "1", "data_files": [Path("a")], "cache_dir": "/job2"}
    assert fine_tuning(source=first) == fine_tuning(source={"load_kwargs": arguments, "path_or_dataset": "json"})


def test_a_manifest_counts_by_its_training_entry(tmp_path):
    def with_manifest(name, **splits):
        (tmp_path / name).write_text(json.dumps(splits))
        return fine_tuning(per_split_data_source_manifest_path=tmp_path / name)

    saved = with_manifest("first", train="1 a 3 b", valid="c")
    assert with_manifest("second", train=[1, "a", 3, "b"], valid="d") == saved
    for train in ("1 a 3 c", "3 a 1 b"):
        assert changes_of_data(saved, with_manifest("first", train=train)) == ["the dataset has another source"]
    assert changes_of_data(fine_tuning(), saved) == [], "0.9.0 has recorded no source"


def test_a_checkpoint_of_an_earlier_release_shows_no_change():
    assert changes_of_data(decode_origin('{"format":1}').data, options_of()) == []


def test_the_stored_digests_are_those_of_this_release():
    """Another digest of the same model would train over a finished experiment."""
    assert decode_origin(STORED_ORIGIN) == Origin(nested_model=nested_model_digest(nested_model()), data=options_of())


def test_only_the_experiments_numbers_change_the_nested_models_digest():
    digest = nested_model_digest(nested_model())
    assert nested_model_digest(nested_model(hidden_dropout=0.2)) != digest
    assert nested_model_digest(nested_model(tensor_model_parallel_size=2, recompute_granularity="full")) == digest
    assert nested_model_digest(SimpleNamespace(num_layers=2)) == ""


def warnings_on_data(job):
    return [line["text"] for line in job.log() if "the training data has changed" in line["text"]]


@pytest.mark.fault
@in_bridge_group
@pytest.mark.parametrize("writer", [{}, in_release(BRIDGES)], ids=["perdure", "megatron"])
def test_bridge_warns_once_of_other_data_and_trains_on(pretrain, writer):
    def run(faults=(), **dataset):
        train = {"train_iters": 6, "exit_interval": 2}
        job = pretrain(options("dp", faults, train=train, dataset=dataset, checkpoint=writer), nproc=1)
        assert job.wait_end(DEADLINE_S) == 0, job.output()
        return job

    assert run().reason().startswith("stopped after step 2 of 6 ")
    assert warnings_on_data(run(split="80,10,10")) == [], "other options with the same order"
    job = run(("raise:0:5",), split="80,10,10", random_seed=7)
    [warning] = warnings_on_data(job)
    assert "since step 4: the seed is 7 instead of 1234. Megatron continues from its count" in warning
    assert resumed_from(job) == [0, 2, 4, 4]
    assert job.reason() == "completed"


@pytest.mark.fault
@in_bridge_group
def test_megatron_lm_warns_of_other_data(pretrain):
    arguments = "--save checkpoints --load checkpoints --save-interval 4 --exit-interval 2"
    lm_jobs.run(pretrain, {"arguments": arguments}, nproc=1)
    longer = "--train-iters 5000 --override-opt-param-scheduler"
    job = lm_jobs.run(pretrain, {"arguments": f"{arguments} {longer}"}, nproc=1)
    [warning] = warnings_on_data(job)
    assert "since step 2: the consumed samples are no longer the first ones" in warning
    assert job.reason().startswith("stopped after step 4 of ")


@pytest.mark.fault
@in_bridge_group
def test_only_another_nested_model_trains_over_a_finished_experiment(pretrain):
    def run(nproc, faults=(), **model):
        blocks = {"train": {"train_iters": 2}, "checkpoint": {"load": None}, "inprocess_restart": {"enabled": True}}
        job = pretrain(options("dp", faults, **blocks) | {"model": model}, nproc=nproc, script="nested_model_job.py")
        assert job.wait_end(DEADLINE_S) == 0, job.output()
        return (job.home / "steps").read_text().split()

    # The last checkpoint comes from a reused process, whose configuration Bridge has finalized before.
    trained = run(2, ("raise:0:2",), hidden_dropout=0.0)
    assert trained[-1] == "2"
    assert run(1, hidden_dropout=0.0, bias_dropout_fusion=False, recompute_granularity="selective") == trained
    assert run(1, hidden_dropout=0.2) == [*trained, "1", "2"]
