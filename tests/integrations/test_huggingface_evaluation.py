"""The evaluation loaders that a `Trainer` keeps with their persistent workers."""

import pickle
import random
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, Sampler

from perdure.integrations.huggingface.evaluation import EvaluationLoaders
from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.training.data.histories import LoaderHistories

STORED = Path(__file__).parents[1] / "stored" / "evaluation-orders-1.pickle"


class Shuffler(Sampler):
    """Has a generator of its own, like the sampler for `group_by_length`, and also depends on the epoch."""

    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 12

    def __iter__(self):
        return iter(torch.randperm(12, generator=self.generator).roll(self.epoch).tolist())


class PersistentLoader(DataLoader):
    """Draws its workers' seed from the global generator only once. The order needs no real workers."""

    def __iter__(self):
        self._iterator = super().__iter__()
        self.generator = torch.Generator()
        return self._iterator


class Trainer:
    """Keeps its loaders as Hugging Face's does."""

    def __init__(self, eval_dataset=range(12)):
        self.eval_dataset = eval_dataset
        self._eval_dataloaders = {}
        self.loaders = EvaluationLoaders(self, Patches())

    def get_eval_dataloader(self, eval_dataset=None):
        prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader
        name = "eval"
        if isinstance(eval_dataset, str):
            name = eval_dataset
            eval_dataset = self.eval_dataset[name]
        if name not in self._eval_dataloaders:
            loader = prepare(DataLoader(eval_dataset or self.eval_dataset, 3, sampler=Shuffler()))
            loader.base_dataloader.__class__ = PersistentLoader
            self._eval_dataloaders[name] = loader
        return self._eval_dataloaders[name]

    def evaluate(self, eval_dataset=None):
        return [batch.tolist() for batch in self.get_eval_dataloader(eval_dataset)]

    def restarted(self):
        resumed = type(self)(self.eval_dataset)
        resumed.loaders.restore(self.loaders.names(), self.loaders.orders(), self.loaders.histories())
        return resumed


def next_evaluation(trainer, dataset):
    """Return the batches, and the random number that the training would draw after them."""
    torch.manual_seed(1)
    return trainer.evaluate(dataset), torch.rand(1).item()


@pytest.mark.parametrize(("own", "passed"), [(range(12), None), ({"a": range(12)}, "a")])
def test_a_loader_of_the_trainers_dataset_is_created_and_continues_with_the_next_order(own, passed):
    trainer = Trainer(own)
    assert trainer.evaluate(passed) != trainer.evaluate(passed)
    resumed = trainer.restarted()
    assert list(resumed._eval_dataloaders) == [passed or "eval"]
    assert next_evaluation(resumed, passed) == next_evaluation(trainer, passed)


@pytest.mark.parametrize("own", [None, {"a": range(12)}, range(12)])
def test_a_loader_of_the_scripts_dataset_is_restored_at_its_next_use_even_after_two_restarts(own):
    other = range(100, 112)
    trainer = Trainer(own)
    trainer.evaluate(other)
    resumed = trainer.restarted().restarted()
    assert not resumed._eval_dataloaders
    assert next_evaluation(resumed, other) == next_evaluation(trainer, other)
    assert next_evaluation(resumed.restarted(), other) == next_evaluation(trainer, other)


def test_another_dataset_for_the_scripts_loader_is_refused():
    trainer = Trainer()
    trainer.evaluate(range(100, 124))
    with pytest.raises(ValueError, match="had 24 samples before the restart, and would now have 12"):
        trainer.restarted().evaluate()


class Augmented(torch.utils.data.Dataset):
    def __init__(self, first):
        self.first = first
        self.rng = random.Random()

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return self.first + index + self.rng.random() + torch.rand(()).item()


def test_another_dataset_of_the_same_length_is_refused_but_random_augmentation_is_not():
    trainer = Trainer()
    trainer.evaluate(Augmented(0))
    trainer.restarted().evaluate(Augmented(0))
    with pytest.raises(ValueError, match="had other samples before the restart"):
        trainer.restarted().restarted().evaluate(Augmented(100))


@pytest.mark.slow
def test_persistent_workers_continue_with_their_random_numbers():
    prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader

    class WithWorkers(Trainer):
        def get_eval_dataloader(self, eval_dataset=None):
            loader = DataLoader(
                self.eval_dataset, 3, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
            )
            return self._eval_dataloaders.setdefault("eval", prepare(loader))

    trainer = WithWorkers(Augmented(0))
    with LoaderHistories().following():  # makes the workers report, as they do in a round
        trainer.evaluate()
    resumed = trainer.restarted().restarted()
    try:
        assert next_evaluation(resumed, None) == next_evaluation(trainer, None)
    finally:
        for each in (trainer, resumed):
            each._eval_dataloaders["eval"].base_dataloader._iterator = None


def test_a_subclass_may_keep_a_named_dataset_under_another_name():
    class Resolving(Trainer):
        def get_eval_dataloader(self, eval_dataset=None):
            return super().get_eval_dataloader(self.eval_dataset[eval_dataset])

    trainer = Resolving({"validation": range(12)})
    trainer.evaluate("validation")
    resumed = trainer.restarted()
    assert next_evaluation(resumed, "validation") == next_evaluation(trainer, "validation")


def test_a_loader_that_was_never_used_draws_its_seed_in_its_first_evaluation():
    trainer = Trainer()
    len(trainer.get_eval_dataloader())
    resumed = trainer.restarted()
    assert next_evaluation(resumed, None) == next_evaluation(trainer, None)


def test_stored_orders_are_restored():
    trainer = Trainer()
    trainer.evaluate()
    trainer.evaluate()
    resumed = Trainer()
    resumed.loaders.restore(["eval"], pickle.loads(STORED.read_bytes()))
    assert resumed.evaluate() == trainer.evaluate()


@pytest.mark.parametrize(("own", "created"), [(range(12), ["eval"]), (None, []), ({"a": range(12)}, [])])
def test_an_earlier_checkpoint_has_no_orders(own, created):
    trainer = Trainer(own)
    assert trainer.loaders.orders() is None
    trainer.loaders.restore(["eval"], None)
    assert list(trainer._eval_dataloaders) == created
    resumed = trainer.restarted()
    before = torch.get_rng_state()
    resumed.evaluate(range(12))
    assert torch.equal(torch.get_rng_state(), before)


def test_a_newer_format_is_refused():
    with pytest.raises(ValueError, match="upgrade perdure"):
        Trainer().loaders.restore(["eval"], {"format": 2})
