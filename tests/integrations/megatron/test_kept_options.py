"""A job keeps the options of its first round. Each rank is a thread here, and the configuration is a stand-in."""

import enum
import errno
import json
import os
import shutil
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.megatron.checkpoints import job_save
from perdure.integrations.megatron.checkpoints.job_save import ConfigurationMismatch
from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.options import kept, record
from perdure.integrations.megatron.options.built import BuiltOptions
from perdure.integrations.megatron.options.command_line import CommandLine
from perdure.protocol.run_files.editions import Edition
from perdure.worker_runtime.training import exchange

from ...mentions import Mentions

STORED = Path(__file__).parents[2] / "stored" / "megatron-options-1.json"


class Backend(enum.Enum):
    FUSED = 1
    FLASH = 2


@dataclass
class LoRA:
    dim: int = 4
    target_modules: list = field(default_factory=lambda: ["linear_qkv"])


@dataclass
class DoRA(LoRA):
    pass


def configuration(**edits):
    """Return a configuration. An edit's name has `__` for each dot."""
    config = SimpleNamespace(
        model=SimpleNamespace(
            transformer=SimpleNamespace(hidden_dropout=0.1, tensor_model_parallel_size=1),
            activation_func=torch.nn.functional.gelu,
            params_dtype=torch.bfloat16,
            attention_backend=Backend.FUSED,
            window_size=(127, 0),
            init_method=lambda weight: weight,
            hf_model_path=None,
        ),
        optimizer=SimpleNamespace(lr=0.001, clip_grad=float("inf"), config_logger_dir="first"),
        train=SimpleNamespace(global_batch_size=8, micro_batch_size=2, train_iters=10, exit_interval=None),
        rng=SimpleNamespace(seed=1),
        peft=LoRA(),
        dataset=SimpleNamespace(
            blend=None, data_path=None, data_args_path=None, dataset_root=None, num_workers=2,
            load_kwargs={"revision": "1"},
        ),
        logger=SimpleNamespace(tensorboard_dir="first"),
        checkpoint=SimpleNamespace(save=None, load=None, pretrained_checkpoint=None, finetune=False, save_interval=5),
    )  # fmt: skip
    for name, value in edits.items():
        setattr(*place(config, name), value)
    return config


def place(config, name):
    *blocks, last = name.split("__")
    for block in blocks:
        config = getattr(config, block)
    return config, last


def value(config, name):
    return getattr(*place(config, name))


class Process:
    """A process that has called `pretrain()`, on a node with this run directory."""

    current = threading.local()

    def __init__(self, run_dir, config, world_size):
        run_dir.mkdir(exist_ok=True)
        self.edition = Edition.in_run_directory(run_dir, 1)
        self.kept = kept.KeptOptions()
        self.generation = "1"
        self.call(config, world_size)

    def call(self, config, world_size):
        self.current.process = self
        self.config = config
        self.options = BuiltOptions({"": config}, config.checkpoint, world_size)
        self.kept.put_back(self.options)

    def next_call(self, config):
        self.kept.end_call(self.options)
        self.call(config, self.options.world_size)


class Variables:
    """Stands for `os.environ`, which differs between the processes."""

    def get(self, name):
        process = Process.current.process
        return process.generation if name == "PERDURE_GENERATION" else str(process.edition.directory)


class Job:
    def __init__(self, folder, monkeypatch):
        self.run_dir = folder / "run"
        self.attempt = 1
        self.lines = []
        self._monkeypatch = monkeypatch
        monkeypatch.chdir(folder)
        monkeypatch.setattr(job_save, "_jobs_directories", {})
        monkeypatch.setattr(CommandLine, "digest", "first")
        monkeypatch.setattr(kept, "edition_of_process", lambda: Process.current.process.edition)
        monkeypatch.setattr(kept, "os", SimpleNamespace(environ=Variables(), path=os.path))
        monkeypatch.setattr(exchange, "LIMIT_S", 20)
        for module in (kept, record):
            monkeypatch.setattr(module, "report_warning", self._log)

    def _log(self, text):
        if text not in self.lines:
            self.lines.append(text)

    def process(self, config, world_size=2, run_dir=None):
        return Process(run_dir or self.run_dir, config, world_size)

    def round(self, *processes):
        """Run the beginning of a round. Like an abort, a rank's error ends the waits of the others."""
        errors = []

        class Store(torch.distributed.HashStore):
            def check(self, keys):
                assert not errors
                return super().check(keys)

        def begin(rank, process):
            Process.current.process = process
            round = SimpleNamespace(rank=rank, world_size=len(processes), index=0, attempt_id=self.attempt)
            try:
                process.kept.settle(
                    process.options, round, lambda: record.Digests(str(process.config.dataset.blend), {})
                )
            except Exception as error:
                errors.append(error)

        self._monkeypatch.setattr(exchange.Exchange, "_store", Store())
        with ThreadPoolExecutor(len(processes)) as threads:
            list(threads.map(begin, range(len(processes)), processes))
        if errors:
            raise errors[0]

    def start(self, world_size=2, **edits):
        """Run a round with new processes, and return the last rank's configuration."""
        processes = [self.process(configuration(**edits), world_size) for _ in range(world_size)]
        self.round(*processes)
        return processes[-1].config

    def requeue(self, world_size=2, **edits):
        self.attempt += 1
        return self.start(world_size, **edits)

    @property
    def file(self):
        return self.run_dir / "editions/1/megatron-options-0.json"


@pytest.fixture
def job(tmp_path, monkeypatch):
    return Job(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("name", "edit"),
    [
        ("optimizer__lr", 0.5),
        ("optimizer__clip_grad", None),
        ("model__transformer__hidden_dropout", 0.0),
        ("model__activation_func", torch.nn.functional.silu),
        ("model__params_dtype", torch.float32),
        ("model__attention_backend", Backend.FLASH),
        ("model__window_size", [255, 0]),
        ("model__hf_model_path", object()),
        ("train__global_batch_size", 16),
        ("rng__seed", 2),
        ("peft", LoRA(8, ["linear_fc1"])),
        ("peft", DoRA()),
        ("peft", None),
        ("dataset__load_kwargs", {"name": "other"}),
    ],
)
def test_an_edited_option_is_put_back_and_named(job, name, edit):
    first = value(job.start(), name)
    assert job.lines == []
    assert value(job.start(**{name: edit}), name) == first
    assert job.lines == [Mentions(name.replace("__", "."), "perdure reload", "keep_code")]


def test_the_options_are_back_before_the_process_sends_its_settings(job):
    job.start()
    assert job.process(configuration(train__global_batch_size=6)).config.train.global_batch_size == 8


def test_other_values_stay_as_the_script_has_built_them(job):
    job.start()
    edits = {"logger__tensorboard_dir": "second", "optimizer__config_logger_dir": "second", "train__exit_interval": 3}
    edits |= {"dataset__num_workers": 8, "checkpoint__save_interval": 7}
    config = job.requeue(**edits)
    assert {name: value(config, name) for name in edits} == edits
    assert job.lines == []


def test_an_external_loader_keeps_its_workers(job):
    job.start(dataset__dataloader_type="external")
    assert job.start(dataset__dataloader_type="external", dataset__num_workers=8).dataset.num_workers == 2


def test_a_value_that_differs_between_ranks_is_not_recorded_even_after_a_shrink(job):
    def ranks(count, **edits):
        processes = [job.process(configuration(rng__seed=rank, **edits)) for rank in range(count)]
        job.round(*processes)
        return [(process.config.rng.seed, process.config.optimizer.lr) for process in processes]

    ranks(2)
    job.attempt += 1
    ranks(1)
    assert ranks(2, optimizer__lr=0.5) == [(0, 0.001), (1, 0.001)]


def test_a_spare_that_is_older_than_the_record_gets_it_in_its_round(job):
    first, second, spare = (job.process(configuration(optimizer__lr=rate)) for rate in (0.1, 0.1, 0.5))
    job.round(first, second)
    job.round(spare, second)
    assert spare.config.optimizer.lr == 0.1


def test_a_new_node_without_the_run_directory_gets_the_record_and_stores_it(job, tmp_path):
    survivor = job.process(configuration())
    job.round(survivor, job.process(configuration()))
    new = job.process(configuration(optimizer__lr=0.5), run_dir=tmp_path / "other")
    job.round(new, survivor)
    assert new.config.optimizer.lr == 0.001
    assert job.process(configuration(optimizer__lr=0.5), run_dir=tmp_path / "other").config.optimizer.lr == 0.001


def test_a_full_run_directory_stops_no_training(job, monkeypatch):
    def write(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(record, "write_atomic", write)
    survivor = job.process(configuration())
    job.round(job.process(configuration()), survivor)
    assert job.lines == [Mentions("cannot write", "No space left")]
    new = job.process(configuration(optimizer__lr=0.5))
    job.round(new, survivor)
    assert new.config.optimizer.lr == 0.001


def test_a_damaged_record_stops_no_training(job):
    job.start()
    job.file.write_text("{")
    assert job.start(optimizer__lr=0.5).optimizer.lr == 0.5
    assert job.lines == [Mentions("cannot read")]


def test_secrets_are_neither_recorded_nor_put_back(job, monkeypatch):
    def secrets(word):
        monkeypatch.setenv("HF_TOKEN", word * 4)
        arguments = {"revision": "1", "token": word, "storage_options": {"key": word}, "other": word * 4}
        return {"dataset__load_kwargs": arguments, "dataset__dataset_root": f"https://host/data?signature={word}"}

    job.start(**secrets("expired"))
    assert "expired" not in job.file.read_text()
    assert stat.S_IMODE(job.file.stat().st_mode) == 0o600
    edits = secrets("renewed")
    edits["dataset__load_kwargs"]["split"] = "train"
    config = job.requeue(1, **edits)
    assert {name: value(config, name) for name in edits} == secrets("renewed")


def test_another_command_line_counts_only_at_a_requeue(job, monkeypatch):
    job.start()
    monkeypatch.setattr(CommandLine, "digest", "second")
    assert job.start(optimizer__lr=0.5).optimizer.lr == 0.001
    assert job.requeue(optimizer__lr=0.5).optimizer.lr == 0.5
    assert job.lines[-1] == Mentions("command line has changed")
    assert job.requeue(optimizer__lr=0.7).optimizer.lr == 0.5


def test_another_world_size_keeps_the_scripts_layout(job):
    job.start()
    layout = {"train__micro_batch_size": 1, "model__transformer__tensor_model_parallel_size": 2}
    config = job.requeue(4, optimizer__lr=0.5, train__global_batch_size=32, **layout)
    assert (config.optimizer.lr, config.train.global_batch_size) == (0.001, 8)
    assert {name: value(config, name) for name in layout} == layout
    assert Mentions("train.micro_batch_size", "another world size") in job.lines
    assert job.start(4).train.micro_batch_size == 1


def test_a_batch_in_proportion_to_the_world_stays_with_its_rate(job):
    job.start()
    config = job.requeue(3, train__global_batch_size=12, optimizer__lr=0.0015)
    assert (config.optimizer.lr, config.train.global_batch_size) == (0.0015, 12)


def test_a_path_is_put_back_only_while_it_exists(job):
    Path("job1").mkdir()
    job.start(model__hf_model_path="job1")
    assert job.requeue(model__hf_model_path="job2").model.hf_model_path == "job1"
    Path("job1").rename("job2")
    assert job.requeue(model__hf_model_path="job2").model.hf_model_path == "job2"


def test_a_requeue_continues_in_the_jobs_directory_with_its_first_load(job, tmp_path):
    for name in ("base", "first"):
        Path(name).mkdir()
    job.start(checkpoint__save="first", checkpoint__pretrained_checkpoint="base", checkpoint__finetune=True)
    checkpoint = job.requeue(checkpoint__save="second", checkpoint__load="second").checkpoint
    assert (checkpoint.save, checkpoint.load) == (str(tmp_path / "first"), None)
    assert (checkpoint.pretrained_checkpoint, checkpoint.finetune) == ("base", True)
    assert job_save.jobs_path("second/iter_1") == str(tmp_path / "first/iter_1")


def test_a_script_may_choose_its_first_load_by_what_save_holds(job):
    Path("base").mkdir()
    job.start(checkpoint__save="run", checkpoint__load="base", checkpoint__finetune=True)
    checkpoint = job.start(checkpoint__save="run", checkpoint__load="run").checkpoint
    assert (checkpoint.load, checkpoint.finetune, job.lines) == ("run", False, [])


def test_each_call_has_its_record_without_what_megatron_has_derived(job):
    def second_call(process, rate):
        process.kept.end_call(process.options)
        process.config.optimizer.lr = rate
        process.call(process.config, 2)
        return process

    first = job.process(configuration(train__train_iters=None))
    job.round(first)
    first.config.train.train_iters = 100  # Megatron derives it from the samples
    job.round(second_call(first, 0.1))
    new = job.process(configuration(train__train_iters=None))
    job.round(second_call(new, 0.5))
    assert (new.config.optimizer.lr, new.config.train.train_iters) == (0.1, None)


@pytest.mark.parametrize("generation", ["1", "2"])
def test_a_later_call_refuses_different_values_only_from_processes_of_different_ages(job, generation):
    processes = [job.process(configuration()) for _ in range(2)]
    job.round(*processes)
    processes[1].generation = generation
    for rank, process in enumerate(processes):
        process.next_call(configuration(rng__seed=rank))
    if generation == "1":
        job.round(*processes)
        assert [process.config.rng.seed for process in processes] == [0, 1]
        return
    with pytest.raises(ConfigurationMismatch, match=r"rng\.seed for call 2"):
        job.round(*processes)


def test_the_stored_record_is_put_back(job):
    job.file.parent.mkdir(parents=True)
    shutil.copy(STORED, job.file)
    stored = json.loads(STORED.read_text())
    [prefix] = datasets("data", a=3)
    assert stored["files"][prefix] == {"a.bin": 3, "a.idx": 1}
    edits = {"optimizer__lr": 0.5, "optimizer__clip_grad": 1.0, "model__window_size": None, "dataset__load_kwargs": {}}
    config = job.start(model__params_dtype=torch.float32, **edits)
    assert [value(config, name) for name in edits] == [0.001, float("inf"), (127, 0), {"revision": "1"}]
    assert (config.model.params_dtype, config.dataset.blend) == (torch.bfloat16, ([prefix], None))


# ---- data ------------------------------------------------------------------------------------------------------------


def datasets(directory, **sizes):
    """Write indexed data sets, and return their prefixes."""
    Path(directory).mkdir(parents=True, exist_ok=True)
    for name, size in sizes.items():
        Path(directory, f"{name}.bin").write_bytes(os.urandom(size))
        Path(directory, f"{name}.idx").write_bytes(b"i")
    return [f"{directory}/{name}" for name in sizes]


def test_a_blend_is_put_back_while_its_files_exist(job):
    first = datasets("data", a=1, b=2)
    job.start(dataset__blend=(first, None))
    assert job.start(dataset__blend=(datasets("data", a=1, b=5, c=3), None)).dataset.blend == (first, None)
    assert job.lines == [Mentions("another dataset.blend")]
    assert job.start(dataset__blend=(datasets("copy", a=1, b=2), None)).dataset.blend == (first, None)


def test_staged_data_keeps_its_order_and_weights(job):
    job.start(dataset__blend=(datasets("job1", a=1, b=2), [0.3, 0.7]))
    shutil.rmtree("job1")
    for name in "ab":
        Path("job1", name, "cache").mkdir(parents=True)  # Megatron's indices
    staged = ["job2/a", "job2/b"], [0.3, 0.7]
    assert job.requeue(dataset__blend=(datasets("job2", c=3, b=2, a=1), [1, 1, 1])).dataset.blend == staged
    assert Mentions("job1/a to job2/a") in job.lines
    assert job.start(dataset__blend=(datasets("other", d=1), None)).dataset.blend == staged


def test_staged_data_leaves_the_origin_of_checkpoints_as_it_is(job):
    def recipe(directory):
        process = job.process(configuration(dataset__blend=(datasets(directory, a=1), None)))
        job.round(process)
        shutil.rmtree(directory)
        return process.kept.with_first_digests(Origin()).recipe

    assert recipe("job1") == recipe("job2") == Mentions("job1/a")


def test_staged_files_with_one_name_are_told_apart(job):
    def languages(root):
        return [datasets(f"{root}/{name}", text=size)[0] for name, size in (("en", 1), ("de", 1), ("fr", 2))]

    job.start(dataset__data_path="1 {} 2 {} 3 {}".format(*languages("job1")))
    shutil.rmtree("job1")
    config = job.requeue(dataset__data_path=sorted(languages("job2")))
    assert config.dataset.data_path == "1 job2/en/text 2 job2/de/text 3 job2/fr/text"


@pytest.mark.parametrize("sizes", [{"a": 1}, {"a": 1, "b": 3}, {"a": 1, "c": 2}])
def test_other_data_is_refused_if_the_jobs_is_gone(job, sizes):
    job.start(dataset__blend=(datasets("job1", a=1, b=2), None))
    shutil.rmtree("job1")
    with pytest.raises(ConfigurationMismatch, match=r"1 of the job's 2 data paths no longer exist, such as job1/b"):
        job.requeue(dataset__blend=(datasets("job2", **sizes), None))


def test_an_outage_does_not_pass_for_deleted_data(job, monkeypatch):
    def stat_with_outage(path, original=os.stat, **arguments):
        if str(path).startswith("data/"):
            raise OSError(errno.EIO, "Input/output error")
        return original(path, **arguments)

    job.start(dataset__blend=(datasets("data", a=1), None))
    other = datasets("other", b=2)
    monkeypatch.setattr(os, "stat", stat_with_outage)
    with pytest.raises(OSError, match="Input/output"):
        job.start(dataset__blend=(other, None))


def test_a_staged_directory_counts_without_its_index_files(job):
    for name in ("job1", "job2"):
        Path(name).mkdir()
        Path(name, "training.jsonl").write_text("{}")
    Path("job1/training.jsonl.idx.npy").touch()
    job.start(dataset__dataset_root=Path("job1"))
    shutil.rmtree("job1")
    assert job.requeue(dataset__dataset_root=Path("job2")).dataset.dataset_root == Path("job2")


def test_an_edited_list_in_a_file_is_replaced_by_a_copy(job):
    listing = Path("blend.txt")
    listing.write_text("1 {}\n3 {}\n".format(*datasets("job1", a=1, b=2)))
    job.start(dataset__data_args_path="blend.txt")
    assert job.start(dataset__data_args_path="blend.txt").dataset.data_args_path == "blend.txt"
    listing.write_text("1 {}\n1 {}\n".format(*datasets("job2", a=1, b=2)))
    for directory in ("job1", "job2"):
        copy = Path(job.requeue(dataset__data_args_path="blend.txt").dataset.data_args_path)
        assert copy.read_text() == f"1 {directory}/a\n3 {directory}/b\n"
        shutil.rmtree("job1", ignore_errors=True)


def test_the_ranks_share_the_check_of_a_large_blend(job, monkeypatch):
    prefixes = datasets("data", **{f"part{number}": 1 for number in range(200)})
    job.start(8, dataset__blend=(prefixes, None))
    checked = []
    monkeypatch.setattr(kept, "has_files", lambda path, sizes: checked.append(path) or True)
    monkeypatch.setattr(kept, "measure", lambda paths: checked.extend(paths) or {})
    job.start(8, dataset__blend=(prefixes, None))
    assert checked == []
    assert job.start(8, dataset__blend=(prefixes[1:], None)).dataset.blend == (prefixes, None)
    assert sorted(path for path in checked if path.startswith("data/")) == sorted(prefixes)
