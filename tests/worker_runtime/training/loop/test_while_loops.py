"""A batch loop with `next` is saved in every step if its resume is exact. Otherwise it gets an early warning."""

import contextlib
import textwrap

import pytest
import torch

from .runs import Run, build, update, weights

SCRIPT = """
model, optimizer, loader = build()
history = {}

def learn(batch, weight=1):
    update(model, optimizer, batch * weight)
    print("finished", file=sys.stderr, flush=True)
    return batch.sum().item()

def learn_some(batches, count):
    while count:
        learn(next(batches))
        count -= 1

for epoch, loader in round.epochs(2, model=model, optimizer=optimizer, loader=loader, history=history):
    batches, done, total, losses = iter(loader), 0, 0.0, []
BATCH_LOOP
    history[epoch] = done, total, losses
results.append((weights(model), history))
"""

EXACT = {
    "counter": """
        while done < len(loader):
            losses.append(learn(next(batches), done))
            done += 1
    """,
    "until exhausted": """
        while True:
            try:
                batch = next(batches)
            except StopIteration:
                break
            done += 1
            loss = learn(batch, done)
            if done != 2:
                continue
            second = loss
        total = second
    """,
    "code before next": """
        while done < 5:
            done += 1
            noise = torch.randn(3)
            optimizer.param_groups[0]["lr"] *= 0.9
            batch = next(batches, None)
            for part in batch:
                total += part.sum()
            learn(batch + noise, done)
    """,
    "enumerate": """
        batches = enumerate(batches, 1)
        while done < 5:
            done, batch = next(batches)
            learn(batch, done)
    """,
    "function": "learn_some(batches, 5)",
}

INEXACT = {
    "range": """
        for done in range(5):
            learn(next(batches), done)
    """,
    "outer loop": """
        for count in (3, 2):
            learn_some(batches, count)
    """,
    "second call": "learn_some(batches, 1); learn_some(batches, 4)",
    "loaded operand": """
        while done < 5:
            total += learn(next(batches))
            done += 1
    """,
    "computed operand": """
        while done < 5:
            learn(torch.randn(3) + next(batches))
            done += 1
    """,
    "with": """
        while done < 5:
            with contextlib.nullcontext():
                learn(next(batches))
            done += 1
    """,
    "prefetch": """
        batch = next(batches)
        while batch is not None:
            learn(batch)
            batch = next(batches, None)
    """,
    "lazy prefetch": """
        while done < 5:
            if not done:
                batch = next(batches)
            learn(batch)
            batch = next(batches, None)
            done += 1
    """,
    "forward pass": """
        while done < 5:
            fakes = [model(torch.randn(3))]
            learn(next(batches), fakes.pop())
            done += 1
    """,
    "later forward pass": """
        while done < 5:
            fake = model(torch.randn(3)) if done else 1
            learn(next(batches), fake)
            done += 1
    """,
}


def resumable_steps(batch_loop, scope):
    """Return the saved steps, after checking that a resume from each has the same result."""
    source = SCRIPT.replace("BATCH_LOOP", textwrap.indent(textwrap.dedent(batch_loop), "    "))
    if scope == "function":
        source = f"def main():{textwrap.indent(source, '    ')}\nmain()"

    def train(round):
        names = {"build": build, "update": update, "weights": weights, "torch": torch, "contextlib": contextlib}
        results = []
        exec(f"import sys\n{source}", names | {"round": round, "results": results})
        return results

    first = Run(train)
    for step in first.saved:
        assert Run(train, first.saved, step).result == first.result, step
    return list(first.saved)


@pytest.mark.parametrize("scope", ["module", "function"])
@pytest.mark.parametrize("kind", EXACT)
def test_a_while_loop_resumes_from_every_step(kind, scope, capfd):
    assert resumable_steps(EXACT[kind], scope) == list(range(1, 11))
    assert "nothing is saved" not in capfd.readouterr().err


@pytest.mark.parametrize("kind", INEXACT)
def test_a_loop_with_a_hidden_position_warns_after_its_first_step(kind, capfd):
    expected = [5, 10]
    if "prefetch" in kind:  # no later batch comes from the first call, so each epoch is one step
        expected = [1, 2]
    assert resumable_steps(INEXACT[kind], "function") == expected
    after_first_step = capfd.readouterr().err.split("finished")[1]
    assert "nothing is saved until the epoch's end" in after_first_step
    assert "for batch in loader" in after_first_step


def test_accumulated_batches_are_saved_after_their_update():
    like_torchtune = """
        while len(losses) < 2:
            try:
                batch = next(batches)
            except StopIteration:
                break
            loss = model(batch).sum()
            total += loss.detach()
            loss.backward()
            if (done + 1) % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()
                losses.append(total.item())
                total = 0.0
            done += 1
    """
    assert resumable_steps(like_torchtune, "function") == [2, 4, 6, 8]


def test_a_resume_in_another_world_warns_of_the_counters(monkeypatch, capfd):
    monkeypatch.setattr("perdure.worker_runtime.training.loop.epochs.is_resized", lambda: True)
    resumable_steps(EXACT["counter"], "function")
    assert "counters of another world size" in capfd.readouterr().err
