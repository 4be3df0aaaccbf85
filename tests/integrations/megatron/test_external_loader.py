"""An external loader that has started over is caught up after a resume, and any other one is left alone."""

import sys
from dataclasses import make_dataclass
from itertools import chain, count, cycle, islice
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from perdure.integrations.megatron.checkpoints.origin import BatchSplit, Origin, ResumeCandidate, decode_origin
from perdure.integrations.megatron.checkpoints.resume import catch_up, external_loader, first_batches, validation_loader
from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.training.data.resizing import DataMismatch

from ...mentions import Mentions
from ...suites import in_release
from . import lm_jobs
from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, TWO_STAGES, logged, options, reports, resumed_from, weights

in_bridge_group = pytest.mark.xdist_group("bridge")
release = pytest.mark.release

CANNOT_TELL = "cannot tell whether the external loader"
STARTED_OVER = "has started over"
STORED_ORIGIN = '{"format":1,"first_batches":{"step":0,"hashes":[11531156962708518879,8131555107986611709]}}'
EnergonBatch = make_dataclass("EnergonBatch", ["__restore_key__", "tokens"], slots=True)


def batch(number):
    return {"tokens": torch.full((2, 4), number), "mask": torch.ones(2, 4, 4), "worker": torch.randint(2**30, (2,))}


def batches(numbers):
    return map(batch, numbers)


class RerunDataIterator:
    __module__ = "megatron"
    replaying = False

    def __init__(self, iterable):
        self.iterable = iterable

    def __next__(self):
        return next(self.iterable)


class Restorable:
    __module__ = "script"

    def __init__(self, numbers):
        self.numbers = numbers

    def __next__(self):
        return batch(next(self.numbers))

    def restore_state(self, state): ...


class Megatron:
    """A stand-in for one rank's rounds. Each microbatch has two samples, and each round resumes from the last one."""

    def __init__(self, monkeypatch):
        self.step = self.consumed = self.consumed_validation_samples = 0
        self.on_eval_start = self.on_eval_end = lambda: None
        self.saved = None
        self.microbatches = 1
        self.split = BatchSplit(1, 1, 2)
        self.other_rank = []
        """The first batches of another rank."""
        self.config = SimpleNamespace(
            dataset=SimpleNamespace(dataloader_type="external"),
            train=SimpleNamespace(iterations_to_skip=[]),
            checkpoint=SimpleNamespace(load=None),
        )
        self.restores_loader = False
        self.is_own = True
        self.check = mock.Mock(is_in_rerun=False)
        self.warnings = []
        calculator = SimpleNamespace(
            get_num_microbatches=lambda: self.microbatches,
            get_current_running_global_batch_size=lambda: 2 * self.microbatches,
        )
        monkeypatch.setitem(sys.modules, external_loader.CALCULATOR, calculator)
        for module in (external_loader, validation_loader):
            monkeypatch.setattr(module, "ORIGINAL", __name__)
            monkeypatch.setattr(module, "warn_once", lambda round, text: self.warnings.append(text))
            monkeypatch.setattr(module, "from_rank_zero", lambda function: function())
        monkeypatch.setattr(validation_loader, "first_of_any_rank", lambda reason: reason)
        monkeypatch.setattr(external_loader, "read_origin_of_step", lambda root, step: self.saved)
        monkeypatch.setattr(catch_up, "lowest", lambda number: number)
        for module in (external_loader, catch_up):
            monkeypatch.setattr(module, "current_check", lambda: self.check)
        for module in (external_loader, first_batches, validation_loader):
            monkeypatch.setattr(module, "gathered", self.gathered)

    def gathered(self, own):
        return [own, [first_batches.identity_of(batch(number)) for number in self.other_rank]]

    def train(self, loader, steps, *, unread=(), valid=None, restores=False, is_at_beginning=False, before_step=None):
        """Run a round, and return the batches that it has trained on.

        unread: the loaders of more virtual stages
        valid: the loader of an evaluation after each step
        """
        validation = None if valid is None else RerunDataIterator(valid)
        self.evaluated = []
        self.iterator = RerunDataIterator(loader)
        training = [self.iterator, *map(RerunDataIterator, unread)] if unread else self.iterator
        self.round = mock.MagicMock(rank=0, settings=SimpleNamespace(section_timeouts={"setup": 600}))
        loop = SimpleNamespace(
            build_train_valid_test_data_iterators=lambda: (training, validation, None),
            evaluate_and_print_results=self.evaluate,
            update_num_microbatches=lambda consumed_samples: None,
            train_step=self.read_step,
        )
        chosen = ResumeCandidate(self.step, self.saved) if self.step and self.is_own else None
        load = SimpleNamespace(origin=Origin(split=self.split), chosen=chosen, own_checkpoint=chosen)
        trained = []
        with Patches() as patches:
            external_loader.follow_external_loader(
                patches, self.round, self, load, loop, loop, remedy="seek", is_at_beginning=lambda _: is_at_beginning
            )
            assert loop.build_train_valid_test_data_iterators()[0] is training
            if restores:
                loader.restore_state({})
            for _ in range(steps):
                loop.update_num_microbatches(self.consumed)
                if self.step + 1 in self.config.train.iterations_to_skip:
                    self.read_step()
                else:
                    if before_step:
                        before_step(self.step)
                    trained += loop.train_step()
                self.step += 1
                self.consumed += 2 * self.microbatches
                if validation is not None:
                    loop.evaluate_and_print_results(f"iteration {self.step}", validation)
        self.saved = decode_origin(load.origin.to_json())
        return trained

    def read_step(self):
        return [next(self.iterator) for _ in range(self.microbatches)]

    def evaluate(self, prefix, iterator):
        """Read two microbatches, which are larger than the training's."""
        self.on_eval_start()
        self.evaluated += [int(next(iterator)["tokens"][0, 0]) for _ in range(2)]
        self.consumed_validation_samples += 6
        self.on_eval_end()

    def validate(self, loader, evaluations):
        """Run a round whose training loader finds its own position, and return the evaluations' batches."""
        self.train(batches(count(1000 + self.step)), evaluations, valid=loader)
        return self.evaluated

    def numbers(self, loader, steps, **options):
        return [int(each["tokens"][0, 0]) for each in self.train(loader, steps, **options)]

    @property
    def lines(self):
        return [call.args[0] for call in self.round.log.call_args_list]


@pytest.fixture
def megatron(monkeypatch):
    return Megatron(monkeypatch)


@pytest.mark.parametrize("first_steps", [1, 2, 30])
def test_a_loader_that_has_started_over_is_caught_up_at_each_resume(megatron, first_steps):
    trained = megatron.numbers(batches(count()), first_steps)
    for _ in range(2):
        dropped = megatron.step
        loader = batches(count())
        trained += megatron.numbers(loader, 3)
        assert megatron.lines[0] == Mentions(STARTED_OVER, f"the {dropped} batches", "s remain", "seek")
        assert megatron.round.pause.call_count == dropped
        assert megatron.iterator.iterable is loader
    assert trained == list(range(first_steps + 6))
    assert not megatron.warnings


@pytest.mark.parametrize(
    "make",
    [lambda n: EnergonBatch(torch.randint(2**30, (9, 9)), batch(n)["tokens"]), lambda n: [str(n), 1]],
    ids=["dataclass", "text"],
)
def test_batches_may_have_other_classes(megatron, make):
    megatron.train(map(make, count()), 5)
    (trained,) = megatron.train(map(make, count()), 1)
    assert first_batches.identity_of(trained) == first_batches.identity_of(make(5))


def test_a_ramp_up_and_skipped_steps_count_by_their_samples(megatron):
    megatron.config.train.iterations_to_skip = [1, 6]
    assert megatron.numbers(batches(count()), 3) == [1, 2]
    megatron.microbatches = 4
    assert megatron.numbers(batches(count()), 2) == list(range(3, 11))
    assert megatron.numbers(batches(count()), 2) == [15, 16, 17, 18]


@pytest.mark.parametrize(
    ("before", "later"),
    [
        ([1, 2, 3], [4, 1, 2, 3]),
        ([1, 2, 3], [1, 5, 6, 7]),
        ([1, 2, 3, 4, 5], [1, 2, 3, 9, 8]),
        ([1, 1, 2], [1, 2, 3]),
        ([1], [1, 1, 2]),
    ],
)
def test_a_loader_with_other_batches_is_left_alone(megatron, before, later):
    megatron.train(batches(before), len(before))
    loader = batches(later)
    assert megatron.numbers(loader, len(later)) == later
    assert megatron.iterator.iterable is loader
    assert not megatron.lines
    assert not megatron.warnings


def test_a_loader_that_finds_the_start_of_an_epoch_gets_there_again(megatron):
    megatron.train(batches(cycle(range(5))), 10)
    assert megatron.numbers(batches(cycle(range(5))), 3) == [0, 1, 2]


def test_all_replicas_must_have_started_over(megatron):
    megatron.other_rank = [100]
    megatron.train(batches(cycle(range(5))), 5)
    megatron.other_rank = [105]
    megatron.train(batches(cycle(range(5))), 1)
    assert not megatron.lines
    assert megatron.warnings == [Mentions(CANNOT_TELL, "another rank")]


def test_a_callback_may_set_the_position_at_the_start_of_a_step(megatron):
    steps = [0]
    for first in (0, 3):
        steps.append(0)
        loader = (batch(steps[-1]) for _ in count())
        assert megatron.numbers(loader, 3, before_step=steps.append) == [first, first + 1, first + 2]
    assert not megatron.lines


def test_a_restored_loader_is_not_read_ahead(megatron):
    megatron.train(Restorable(cycle(range(5))), 5)
    known = megatron.saved.first_batches
    loader = Restorable(iter([0]))
    assert megatron.numbers(loader, 1, restores=True) == [0]
    assert "restore_state" not in vars(loader)
    assert (megatron.saved.first_batches, megatron.saved.resumed_batches) == (known, None)


def test_other_data_continues_from_the_step_at_which_it_has_begun(megatron):
    megatron.train(batches(count()), 5)
    assert megatron.numbers(batches(count(100)), 3) == [100, 101, 102]
    assert megatron.numbers(batches(count(100)), 1) == [103]


def test_a_checkpoint_of_release_0_10_is_served(megatron):
    megatron.saved = decode_origin(STORED_ORIGIN)
    megatron.step, megatron.consumed = 3, 6
    assert megatron.numbers(batches(count(1)), 1) == [4]


def test_without_evidence_a_loader_is_left_alone_with_a_warning(megatron):
    megatron.step, megatron.consumed = 3, 6
    assert megatron.numbers(batches(count()), 2) == [0, 1]
    assert megatron.warnings == [Mentions(CANNOT_TELL, "seek")]
    assert megatron.numbers(batches(count()), 1) == [2]


def test_a_loader_that_reports_its_beginning_needs_no_known_batches(megatron):
    megatron.step, megatron.consumed = 3, 6
    assert megatron.numbers(batches(count()), 1, is_at_beginning=True) == [3]


@pytest.mark.parametrize(("dataloader_load", "first"), [(None, 5), ("", 0)])
def test_a_load_from_another_directory_continues_unless_the_script_asks_for_a_new_start(
    megatron, dataloader_load, first
):
    megatron.train(batches(count()), 5)
    megatron.is_own = False
    megatron.config.dataset.dataloader_load = dataloader_load
    assert megatron.numbers(batches(count()), 2) == [first, first + 1]
    megatron.is_own = True
    assert megatron.numbers(batches(count()), 1) == [first + 2]


@pytest.mark.parametrize("odd", [None, object(), {"tokens": torch.ones(2, 4, device="meta")}, batch(1)])
def test_batches_that_cannot_be_told_apart_are_no_evidence(megatron, odd):
    megatron.train(cycle([odd]), 5)
    megatron.train(iter([odd]), 1)
    assert megatron.warnings == [Mentions(CANNOT_TELL)]


def test_another_batch_size_gets_a_warning(megatron):
    megatron.train(batches(count()), 5)
    megatron.split = BatchSplit(1, 1, 4)
    megatron.train(batches(count(100)), 1)
    assert megatron.warnings == [Mentions(CANNOT_TELL, "size")]


def failing():
    raise OSError("no such shard")
    yield


@pytest.mark.parametrize("left", [1, 7])
@pytest.mark.parametrize(("rest", "words"), [(tuple, "ended"), (failing, "no such shard")])
def test_a_loader_that_ends_or_fails_on_the_way_ends_the_job_before_a_step(megatron, left, rest, words):
    megatron.train(batches(count()), 9)
    with pytest.raises(DataMismatch) as raised:
        megatron.train(chain(batches(range(left)), rest()), 1)
    assert str(raised.value) == Mentions(words, f"{left} of the 9 batches")
    assert megatron.step == 9


def test_a_loader_that_fails_at_once_keeps_its_own_error(megatron):
    megatron.train(batches(count()), 9)
    with pytest.raises(OSError, match="no such shard"):
        megatron.train(failing(), 1)


def test_each_distinct_loader_is_caught_up_once_and_fails_only_if_it_is_read(megatron):
    megatron.train(batches(count()), 5)
    shared, second = batches(count()), count(100)
    assert megatron.numbers(shared, 1, unread=[shared, second, failing(), None]) == [5]
    assert next(second) == 105


@pytest.mark.parametrize("seeks", [False, True])
def test_the_generators_get_only_the_draws_of_the_trained_batches(megatron, seeks):
    megatron.train(batches(count()), 5)
    torch.manual_seed(0)
    expected = [each["worker"].tolist() for each in islice(batches(count()), 2)]
    torch.manual_seed(0)
    trained = megatron.train(batches(count(5 if seeks else 0)), 2, unread=[batches(count())])
    assert [each["worker"].tolist() for each in trained] == expected


def test_a_long_catch_up_repeats_its_estimate(megatron):
    now = [0]

    def slow():
        while True:
            now[0] += 1
            yield None

    megatron.train(iter([]), 0)
    catch_up.catch_up(megatron.round, catch_up.read_ahead([RerunDataIterator(slow())]), 3600, "", lambda: now[0])
    assert now == [3600]
    assert megatron.lines[0] == Mentions("8 are done", "3592 s")
    assert 12 <= len(megatron.lines) <= 20


def test_only_the_first_run_of_a_step_gives_its_batches_to_the_check(megatron):
    megatron.config.train.iterations_to_skip = [1]
    megatron.train(count(10), 3, before_step=lambda step: setattr(megatron.check, "is_in_rerun", step == 2))
    assert megatron.check.note_taken.call_args_list == [mock.call(0, 11)]


def test_megatrons_own_loaders_are_not_followed(megatron):
    megatron.config.dataset.dataloader_type = "single"
    megatron.train(batches(count()), 3)
    assert megatron.saved.first_batches is None


# ---- validation loaders -----------------------------------------------------------------------------------------


class Resettable:
    def __init__(self, length):
        self.length = length
        self.reset()

    def reset(self):
        self.batches = batches(range(self.length))

    def __next__(self):
        return next(self.batches)


@pytest.mark.parametrize(("make", "first"), [(lambda: batches(count()), 1), (lambda: Resettable(99), 2)])
def test_a_validation_loader_that_has_started_over_is_caught_up_at_each_resume(megatron, make, first):
    evaluated = megatron.validate(make(), first)
    for evaluations in (1, 0, 3, 1):
        evaluated += megatron.validate(make(), evaluations)
    assert evaluated == list(range(2 * (first + 5)))
    assert megatron.lines[0] == Mentions("validation loader", STARTED_OVER, "consumed_valid_samples")
    assert not megatron.warnings


def test_a_validation_loader_that_finds_its_own_position_is_left_alone(megatron):
    evaluated = []
    for evaluations in (1, 2, 1):
        evaluated += megatron.validate(batches(count(len(evaluated))), evaluations)
        assert not megatron.lines
    assert evaluated == list(range(8))
    assert not megatron.warnings


@pytest.mark.parametrize("first", [1, 2])
@pytest.mark.parametrize("event", ["on_eval_start", "on_eval_end"])
def test_a_validation_loader_that_is_reset_for_each_evaluation_is_left_alone(megatron, event, first):
    for evaluations in (first, 2, 1):
        loader = Resettable(2)
        setattr(megatron, event, loader.reset)
        assert megatron.validate(loader, evaluations) == [0, 1] * evaluations
        assert not megatron.lines
    assert megatron.warnings == [Mentions("cannot tell", "two evaluations")] * (first == 1)


@pytest.mark.parametrize("left", [1, 5])
@pytest.mark.parametrize(("rest", "words"), [(tuple, "ended"), (failing, "no such shard")])
def test_a_validation_loader_that_ends_or_fails_on_the_way_does_not_end_the_training(megatron, left, rest, words):
    megatron.validate(batches(count()), 4)
    assert megatron.validate(chain(batches(range(left)), rest()), 2) == []
    assert megatron.step == 6
    assert megatron.warnings == [Mentions("without evaluations", words)]
    assert megatron.validate(batches(count()), 1) == [8, 9]


def test_a_training_loader_that_also_serves_the_evaluations_is_not_read_ahead_for_them(megatron):
    loader = batches(count())
    megatron.train(loader, 2, valid=loader)
    assert megatron.saved.first_evaluation is None


# ---- jobs -------------------------------------------------------------------------------------------------------


def loader_options(loader, faults=(), *, stop=None, **blocks):
    blocks["train"] = {"train_iters": 8, "exit_interval": stop} | blocks.get("train", {})
    blocks["checkpoint"] = {"save_interval": 4, "async_save": False} | blocks.get("checkpoint", {})
    return options("dp", faults, **blocks) | {"loader": loader}


def run(pretrain, loader, faults=(), *, nproc=1, code=0, warms_up=False, **blocks):
    settings = {"warm_up_stages": warms_up, "standby_interval": "off"}  # a resume has steps to repeat
    job = pretrain(loader_options(loader, faults, **blocks), nproc=nproc, script=SCRIPT, **settings)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job


def findings(job):
    """Return how often the job has caught its training loader up, and the results of its resumes."""
    texts = [line["text"] for line in job.log()]
    assert not any(CANNOT_TELL in text for text in texts)
    caught_up = {text.partition(":")[0] for text in texts if f"external loader {STARTED_OVER}" in text}
    return len(caught_up), [(line["result"], line["comparison"]) for line in job.log("resume_check")]


def reported_batches(job):
    return {(each["rank"], each["step"], each["tokens"]) for each in reports(job, "batch")}


SCRIPT = "external_loader_job.py"
STOPPED = [("unverified", "no_record")]
VERIFIED = [("verified", "same_loss")]
KILL = ["kill:0:8"]
"""By then, a thread has written the records of the steps after the checkpoint of step 4."""
RERUNS = {"rerun_state_machine": {"rerun_mode": "report_determinism_stats"}}
VIRTUAL_STAGES = TWO_STAGES | {"num_layers": 4, "virtual_pipeline_model_parallel_size": 2}


@pytest.mark.fault
@in_bridge_group
@pytest.mark.parametrize(
    ("nproc", "blocks"),
    [
        pytest.param(2, {"model": VIRTUAL_STAGES, **RERUNS}, id="virtual-stages-and-reruns"),
        pytest.param(1, {"checkpoint": BRIDGES, "train": {"iterations_to_skip": [3]}}, id="skip", marks=release),
    ],
)
def test_a_generator_is_caught_up_after_a_stop_and_after_a_fault(pretrain, plain, nproc, blocks):
    blocks = blocks | {"validation": {"eval_interval": 2, "eval_iters": 1}}
    assert findings(run(pretrain, "generator", nproc=nproc, stop=2, **blocks)) == (0, [])
    job = run(pretrain, "generator", KILL, nproc=nproc, **blocks)
    assert resumed_from(job) == [0, 2, 4]
    assert findings(job) == (2, STOPPED + VERIFIED)
    line = next(line["text"] for line in job.log() if STARTED_OVER in line["text"])
    assert line == Mentions("4 batches", "s remain", "consumed_train_samples")
    undisturbed = loader_options("generator", **blocks | {"checkpoint": {"save": None, "load": None}})
    reference = plain(undisturbed, nproc=nproc, script=SCRIPT)
    assert weights(job) == weights(reference)
    assert reported_batches(job) == reported_batches(reference) != set()


@pytest.mark.fault
@in_bridge_group
def test_a_short_loader_ends_the_job_and_the_manuals_loader_continues_it(pretrain):
    run(pretrain, "generator", stop=2)
    job = run(pretrain, "short", code=97)
    assert job.reason() == Mentions("3 of the 4 batches")

    job = run(pretrain, "manual", KILL)
    assert resumed_from(job) == [0, 2, 2, 4]
    assert findings(job)[1][-1:] == VERIFIED
    assert "no dataloader state" in job.output()
    assert "restoring dataloader state at iteration 4" in job.output()


@pytest.mark.fault
@in_bridge_group
@pytest.mark.parametrize(("loader", "nproc"), [("positioned", 1), in_release("gpu", 1), in_release("positioned", 2)])
def test_a_loader_that_finds_its_own_position_is_verified(pretrain, loader, nproc):
    blocks = {"model": TWO_STAGES} if nproc == 2 else {}
    assert findings(run(pretrain, loader, KILL, nproc=nproc, **blocks)) == (0, VERIFIED)


@pytest.mark.fault
@in_bridge_group
@release
def test_a_warm_up_of_virtual_stages_keeps_their_batches_and_the_iterators_attributes(pretrain):
    job = run(pretrain, "positioned", KILL, nproc=2, warms_up=True, model=VIRTUAL_STAGES)
    assert logged(job, "stage_warm_up") == [Mentions("have warmed up")]
    assert findings(job) == (0, VERIFIED)


@pytest.mark.fault
@in_bridge_group
@release
def test_a_reused_process_and_a_local_checkpoint_know_the_first_batch(pretrain):
    local = {"non_persistent_ckpt_type": "local", "non_persistent_local_ckpt_dir": "local"}
    local |= {"non_persistent_save_interval": 1, "save_interval": 8}
    job = run(pretrain, "generator", ["raise:0:4"], checkpoint=local, inprocess_restart=IN_PROCESS)
    assert findings(job)[0] == 1


@pytest.mark.fault
@in_bridge_group
@pytest.mark.parametrize(("loader", "catch_ups"), [("generator", 1), in_release("positioned", 0)])
def test_megatron_lm_with_tensor_parallelism(pretrain, loader, catch_ups):
    arguments = "--save checkpoints --load checkpoints --save-interval 4 --train-iters 8 --dataloader-type external"
    arguments += " --eval-interval 3 --tensor-model-parallel-size 2"
    job = lm_jobs.run(
        pretrain,
        {"arguments": arguments, "loader": loader, "faults": KILL, "reports_batches": True},
        standby_interval="off",
    )
    assert findings(job) == (catch_ups, VERIFIED)
    # Each repeated step or evaluation has had the same two microbatches. The evaluations follow the steps 3, 6 and 8.
    assert len(reported_batches(job)) == 2 * (8 + 3) * 2
    if catch_ups:
        assert "get_train_state().consumed_train_samples" in job.output()  # as in tiny_megatron_lm.py
