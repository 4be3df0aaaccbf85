"""The lists and dicts that a script has not passed to its loop."""

import copy
import json
import os
import pickle
import random
import time
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path

import numpy as np
import pytest
import torch

from perdure.worker_runtime.training.own_variables import histories, history_copies
from perdure.worker_runtime.training.own_variables.history_copies import Copier, NotPlain, created

from ....mentions import Mentions
from ..loop.runs import Run, build, update, weights
from .test_objects import assert_every_resume_is_exact


def saved_histories(run, step):
    return {path[-1] for path in run.saved[step]["perdure_own"]["record"][3]}


def resumed(train, step=2):
    return Run(train, Run(train).saved, step).result


def best_model(round):
    val_losses, best_path = [], None
    for step, _ in round.steps(6):
        val_losses.append(abs(step - 2.25))
        if val_losses[-1] <= min(val_losses):
            best_path = f"model {step}"
        if len(val_losses) > 3 and min(val_losses[-3:]) > min(val_losses):
            break
    return val_losses, best_path


def all_kinds(round):
    train_losses = []
    history = {"train": train_losses, "val": [], "sums": {"loss": torch.zeros(())}, "pending": 1}
    both = [train_losses, history]
    window, recent, counts = deque(maxlen=3), [], Counter()
    nested = defaultdict(lambda: defaultdict(list))
    for step, _ in round.steps(5):
        train_losses.append(torch.tensor([step / 2]))
        history["val"].append((step, {"loss": np.float32(step), "at": Path("best.pt")}))
        history["sums"]["loss"] += step
        history.pop("pending", None)
        window.append(step)
        recent = [*recent[-1:], step]
        counts[step % 2] += 1
        nested[step % 2][step].append("text")
    return repr([both, window, recent, counts, dict(nested)])


class Trainer:
    def __init__(self):
        self.model, self.optimizer, self.loader = build()
        self.losses = []

    def fit(self, round):
        rates, by_epoch = [0.1, 0.2, 0.3], {}
        for epoch, loader in round.epochs(3, model=self.model, optimizer=self.optimizer, loader=self.loader):
            name = f"{rates.pop(0)} after {len(self.losses)}"
            current = by_epoch[epoch] = []
            for batch in loader:
                update(self.model, self.optimizer, batch)
                self.losses.append(batch.sum().item())
                current.append(name)
        return self.losses, by_epoch, weights(self.model)


def small_arrays(round):
    losses, per_class, matrices, sums = [], [], [], {"correct": np.zeros(3), "count": 0}
    history = {"loss": [], "per_class": []}
    for step, _ in round.steps(4):
        losses.append(step)
        per_class.append(np.arange(3) * step)
        per_class[0] += 1
        matrices += [torch.full((2, 2), step), np.full((2, 3), step / 2).T] * 19
        sums["correct"] += step
        sums["count"] += 1
        history["loss"].append(step)
        history["per_class"].append(np.full(2, step))
    return repr([losses, per_class, matrices, sums, history])


def with_aliases(round):
    model, optimizer, _ = build()
    average = copy.deepcopy(model)
    targets, sources = list(average.state_dict().values()), []
    for _ in round.steps(4, model=model, optimizer=optimizer):
        if not sources:
            sources += model.state_dict().values()
        for parameter in model.parameters():
            parameter.data += 1
        for target, source in zip(targets, sources, strict=True):
            target += source
    return weights(average)


class Stopper:
    def __init__(self):
        self.values, self.window, self.calls, self.mode = [], deque(maxlen=2), 0, "min"

    def __call__(self, value):
        self.values.append(value)
        self.window.append(value)
        self.calls += 1
        return min(self.window) > min(self.values)


def with_stopper(round):
    stopper = Stopper()
    for step, _ in round.steps(8):
        if stopper(abs(step - 2)):
            break
    return vars(stopper)


TRAININGS = [best_model, all_kinds, small_arrays, with_aliases, with_stopper, lambda round: Trainer().fit(round)]


@pytest.mark.parametrize("train", TRAININGS)
def test_a_resume_from_any_boundary_has_the_same_histories(train):
    first = assert_every_resume_is_exact(train)
    second = Run(train, {2: first.saved[2]}, 2)
    assert Run(train, second.saved, 4).result == first.result


def test_options_flags_and_unchanged_data_come_from_the_set_up():
    def train(round, limit=1, names="abc"):
        dataset = list(range(100_000))
        config = {"limit": limit, "seen": 0, "is_logging": False, "device": torch.device("cpu")}
        order, starts = list(names), 0.0
        for _ in round.steps(3):
            if not config["is_logging"]:
                config["is_logging"] = True
                starts += 1
            config["seen"] += dataset[1]
            order.reverse()
        return config["limit"], config["seen"], starts, order

    first = Run(train)
    assert saved_histories(first, 2) == {"config", "order"}
    assert Run(lambda round: train(round, 2, "xy"), first.saved, 1).result == (2, 3, 2, ["x", "y"])


def test_a_time_starts_over_only_if_a_condition_reads_it():
    def train(round):
        budget, stats, logged = [], {"spent": 0.0, "steps": []}, []
        for step, _ in round.steps(4):
            began = time.monotonic()
            seconds = time.monotonic() - began + 1
            budget.append(seconds)
            stats["spent"] += seconds
            stats["steps"].append(step)
            logged.extend([{"step": step}] * 9)
            logged.append({"step": step, "seconds": seconds})
            if sum(budget) > 60 or stats["spent"] > 60 or logged[-1]["step"] > 60:
                break
        return len(budget), int(stats["spent"]), stats["steps"], len(logged)

    assert resumed(train) == (2, 2, [1, 2, 3, 4], 40)


def test_a_history_that_the_script_loads_is_not_doubled(tmp_path):
    file = tmp_path / "history.json"

    def into_the_same_list(round):
        steps = json.loads(file.read_text())
        for step, _ in round.steps(4):
            steps.append([step])
        return steps

    def into_another_list(round):
        earlier, steps = json.loads(file.read_text()), []
        for step, _ in round.steps(4):
            steps.append((step,))
        return json.loads(json.dumps(earlier + steps))

    for train, contents in ((into_the_same_list, "[[1], [2], [3]]"), (into_another_list, "[[1], [2]]")):
        file.write_text("[]")
        first = Run(train)
        file.write_text(contents)
        assert Run(train, first.saved, 2).result == first.result


def keep_newest(paths):
    while len(paths) > 1:
        paths.pop(0).unlink()


def test_a_list_of_files_to_delete_starts_over(tmp_path):
    def train(round):
        kept, copies = [], []
        for step, _ in round.steps(4):
            kept.append(tmp_path / str(step))
            kept[-1].touch()
            if len(kept) > 1:
                oldest = kept.pop(0)
                os.remove(oldest)
            copies.append(tmp_path / f"copy {step}")
            copies[-1].touch()
            keep_newest(copies)
        return kept

    assert resumed(train) == [tmp_path / "4"]


@pytest.mark.parametrize("name", ["model_{}.pt", "checkpoint-{}", "step_{}"])
def test_a_list_of_files_that_other_code_deletes_comes_back_only_while_they_exist(tmp_path, name):
    delete = os.remove  # the source does not show this deletion

    def train(round):
        kept, ranked, by_file, losses = [], [], {}, []
        for step, _ in round.steps(5):
            file = tmp_path / name.format(step)
            file.touch()
            losses.append(step)
            kept.append(str(file))
            ranked.append(-step)
            by_file[file] = step
            if len(kept) > 2:
                delete(kept.pop(0))
                del ranked[0], by_file[min(by_file)]
        return len(kept), len(ranked), len(by_file), len(losses)

    first = Run(train)
    assert Run(train, first.saved, 4).result == (1, 1, 1, 5)
    (tmp_path / name.format(3)).touch()
    assert Run(train, first.saved, 4).result == first.result


def test_a_list_that_each_process_appends_to_a_file_starts_over(tmp_path):
    def train(round):
        rows = []
        try:
            for step, _ in round.steps(4):
                rows.append(f"{step} ")
        finally:
            with (tmp_path / "log").open("a") as file:
                file.writelines(rows)

    resumed(train)
    assert (tmp_path / "log").read_text() == "1 2 3 4 3 4 "


def shuffled(items):
    generator = random.Random(0)
    while True:
        generator.shuffle(items)
        yield from items


def test_a_list_that_the_data_changes_is_left_to_the_data():
    def train(round):
        order, total = list(range(3)), 0
        batches = shuffled(order)
        for _ in round.steps(8, batches=batches):
            total = 3 * total + next(batches)
        return total

    assert_every_resume_is_exact(train)


def test_a_list_starts_over_with_what_cannot_be_saved(tmp_path):
    def train(round):
        images, labels, header, log = [], [], [], None
        for step, _ in round.steps(4):
            if not header:
                header += range(9)
                log = (tmp_path / "log").open("w")
            images.append(torch.zeros(777))
            labels.append(step)
            if images[0].sum() > 0:
                break
        log.close()
        return len(images), labels

    assert resumed(train) == (2, [3, 4])


@pytest.mark.parametrize("as_items", [list, lambda batch: [batch]])
def test_labels_start_over_with_their_scores_although_a_condition_reads_them(as_items):
    def train(round):
        scores, labels, best = [], [], 0
        for step, _ in round.steps(4):
            scores.extend(as_items(np.ones((step + 1, 300))))
            labels += [0] * (step + 1)
            predicted = np.vstack(scores).argmax(1)
            accuracy = np.equal(predicted, labels).mean()
            if accuracy > best:
                best = accuracy
        return len(labels)

    assert resumed(train) == 9


@pytest.mark.parametrize("as_items", [torch.Tensor.tolist, lambda batch: [batch]])
def test_labels_start_over_although_only_they_are_read_by_a_condition(as_items):
    def train(round):
        scores, labels = [], []
        for _ in round.steps(4):
            scores.append(torch.ones(4, 300))
            labels.extend(as_items(torch.zeros(4)))
            assert sum(map(torch.as_tensor, labels)).sum() == 0
        return len(labels) / len(as_items(torch.zeros(4))), len(scores)

    assert resumed(train) == (2, 2)


@pytest.mark.parametrize("as_items", [np.ndarray.tolist, lambda batch: [batch]])
@pytest.mark.parametrize("kind", ["rows", "dict", "tensor", "hook"])
def test_labels_start_over_wherever_their_outputs_are(kind, as_items):
    def train(round):
        labels, rows, by_head, joined, hooked = [], [], {"first": []}, torch.zeros(0, 300), []
        hook = hooked.append
        for _ in round.steps(4):
            labels.extend(as_items(np.arange(80)))
            outputs = torch.ones(80, 300)
            if kind == "rows":
                rows.extend(outputs)
            elif kind == "dict":
                by_head["first"].append(outputs)
            elif kind == "tensor":
                joined = torch.cat([joined, outputs])
            else:
                hook(outputs)
        return len(np.hstack(labels)), len(torch.vstack([*rows, *by_head["first"], joined, *hooked]))

    assert resumed(train) == (160, 160)


def test_predictions_and_labels_come_back_together():
    def train(round):
        predictions, labels = [], []
        for step, _ in round.steps(4):
            predictions.extend([step] * 5)
            labels.append(torch.arange(5))
        return (torch.tensor(predictions) == torch.cat(labels)).tolist()

    assert_every_resume_is_exact(train)


def test_a_vector_that_needs_gradients_does_not_come_back_without_them():
    def train(round):
        codes = {}
        for _ in round.steps(4):
            codes.setdefault("first", torch.zeros(3, requires_grad=True)).sum().backward()
        return codes["first"].grad.tolist()

    assert resumed(train) == [2, 2, 2]


def test_a_long_list_of_arrays_is_data():
    copier = Copier({}, lambda _: False)
    copied(copier, [np.ones(2)] * 1000)
    with pytest.raises(NotPlain, match="too many arrays"):
        copied(copier, [np.ones(2)] * 1100)


@pytest.mark.parametrize("best", ["a path", {"loss": 1}, [1.0]])
def test_a_helper_starts_over_whole_if_it_keeps_more_than_numbers(best):
    class Keeper:
        def __init__(self):
            self.scores, self.count, self.best = [], 0, None

        def add(self, score):
            if not self.scores or not self.count:
                self.best = best
            self.scores.append(score)
            self.count += 1

    def train(round):
        keeper = Keeper()
        for step, _ in round.steps(4):
            keeper.add(step)
        return keeper.scores, keeper.count, keeper.best

    assert resumed(train) == ([3, 4], 2, best)


class Plotting:
    def __init__(self):
        self.train_losses, self.val_losses, self.images, self.logged = [], [], [], []

    def validate(self, step):
        self.val_losses.append(step)
        self.images.append(torch.zeros(777))

    def log(self, round, step):
        if round.rank != 0:
            return
        self.logged.append(step)

    def fit(self, round):
        for step, _ in round.steps(4):
            self.train_losses.append(step)
            self.validate(step)
            self.log(round, step)
        return self.train_losses, self.val_losses, self.logged


def test_partners_include_the_lists_of_a_function_that_each_step_calls():
    assert resumed(lambda round: Plotting().fit(round)) == ([3, 4], [3, 4], [1, 2, 3, 4])


@pytest.mark.parametrize("item", [torch.zeros(777), "a file"])
def test_a_helper_with_other_items_than_numbers_starts_over_whole(item):
    class Collector:
        def __init__(self):
            self.items, self.labels, self.count = [], [], 0

        def add(self, label):
            vars(self)["items"] += [item]  # like code in another file, which perdure does not read
            self.labels.append(label)
            self.count += 1

    def train(round):
        collector = Collector()
        for step, _ in round.steps(4):
            collector.add(step)
        return len(collector.items), collector.labels, collector.count

    assert resumed(train) == (2, [3, 4], 2)


def test_equally_long_lists_come_back_together_if_a_condition_reads_one():
    def train(round):
        images, train_losses, val_losses = [], [], []
        for step, _ in round.steps(4):
            images.append(torch.zeros(777))
            train_losses.append(step)
            val_losses.append(-step)
            if val_losses[-1] > min(val_losses):
                break
        return train_losses, val_losses

    assert_every_resume_is_exact(train)


def test_a_list_of_all_ranks_does_not_start_over_with_those_of_rank_0(tmp_path):
    """Rank 0 would call the collective of a full window in another step than the others."""

    def train(round):
        images, files, window, sums = [], [], [], 0
        for step, _ in round.steps(7):
            window.append(step)
            if round.rank == 0:
                images.append(torch.zeros(777))
                files.append(tmp_path / f"deleted_{step}.pt")
            if len(window) == 3:
                sums += sum(window)
                window.clear()
                images.clear()
        return sums

    assert_every_resume_is_exact(train)


def test_a_later_job_is_told_that_the_checkpoint_overrides_its_option_in_a_dict(monkeypatch):
    def train(round, rate=1.0):
        config = {"rate": rate, "seen": 0}
        for _ in round.steps(3):
            config["rate"] /= 2
            config["seen"] += 1

    lines = []
    monkeypatch.setattr(histories, "log_once", lambda text, _: lines.append(text))
    saved = Run(train).saved
    Run(train, saved, 2)
    Run(lambda round: train(round, 8.0), saved, 2)
    assert lines == [Mentions("config.rate", "0.25", "8.0")]


def test_a_secret_is_not_saved(monkeypatch):
    def train(round):
        short, long = [], []
        for _ in round.steps(2):
            short.append(os.environ["HUB_TOKEN"])
            long += [os.environ["HUB_TOKEN"], *range(99)]

    monkeypatch.setenv("HUB_TOKEN", "the first secret value")
    assert b"first secret" not in pickle.dumps(Run(train).saved[2]["perdure_own"])


def copied(copier, value, *, is_thorough=False):
    copier.begin(is_thorough=is_thorough)
    return copier.copy(value)


@pytest.mark.parametrize("kind", [list, deque, lambda items: dict(enumerate(items))])
def test_a_long_container_comes_back_with_all_kinds_of_items(kind):
    items = [0.5, "text", None, np.int8(3), torch.ones(1, 1).half(), torch.tensor(2), (1, [2]), OrderedDict(a=Path())]
    items += [torch.eye(2), torch.ones(0), np.eye(2, dtype=">f4"), np.array(True)]
    copier, value = Copier({}, lambda _: False), kind([])
    for number, item in enumerate(items * 40):
        if isinstance(value, dict):
            value[number] = item
        else:
            value.append(item)
        stored = copied(copier, value)
    assert repr(created(stored, torch.clone)) == repr(value)


def test_a_step_pickles_only_the_end_of_a_long_list(monkeypatch):
    copier, losses, lengths = Copier({}, lambda _: False), [number / 7 for number in range(1_000_000)], []
    copied(copier, losses)
    items_in = history_copies.items_in

    def counted(container, start, stop):
        lengths.append(stop - start)
        return items_in(container, start, stop)

    monkeypatch.setattr(history_copies, "items_in", counted)
    for _ in range(100):
        losses.append(0.5)
        stored = copied(copier, losses)
    assert sum(lengths) < 100 * 50
    assert sum(len(data) for _, data, _ in stored[2] if isinstance(data, bytes)) < 1 << 20
    assert created(stored, torch.clone) == losses


def test_a_step_compares_only_the_ends_of_many_long_lists(monkeypatch):
    copier, lengths = Copier({}, lambda _: False), []
    norms = {layer: [0.5] * 1000 for layer in range(200)}
    copied(copier, norms)
    monkeypatch.setattr(history_copies, "are_same", lambda sample, _: lengths.append(len(sample)) is None)
    copied(copier, norms)
    assert sum(lengths) < 20_000


def test_a_change_inside_a_long_list_prevents_a_rescue_and_reaches_the_next_checkpoint():
    copier, losses = Copier({}, lambda _: False), [0.0] * 5000
    copied(copier, losses)
    losses.append(1.0)  # by the interrupted step
    assert not copier.is_outdated()
    losses[2500] = 2.0
    copied(copier, losses)
    assert copier.is_outdated()
    assert created(copied(copier, losses, is_thorough=True), torch.clone) == losses
    assert copier.has_missed_change


def test_a_large_buffer_that_each_step_shifts_is_given_up():
    def shift(length):
        copier, buffer = Copier({}, lambda _: False), deque(map(float, range(length)), length)
        for step in range(200):
            buffer.append(step / 2)
            copied(copier, buffer)

    shift(1000)
    with pytest.raises(NotPlain, match="changes too often"):
        shift(50_000)
