"""Writes the history of a large job directly as records, because running the core for it would take minutes."""

import random
from pathlib import Path

import msgspec

from perdure.controller.history import records as r
from perdure.controller.history.progress import rank_times

from .synthetic_history import START

STEP_S, SAVE_EVERY = 2.0, 100
SLOW_RANK_SHARE = 0.43
TRACEBACK = """Traceback (most recent call last):
  File "/site-packages/perdure/worker_runtime/rank/round_run.py", line 200, in call
    return function(round)
  File "/code/train.py", line 88, in train
    loss = model(batch).loss
"""
CAUSES = (
    ("exception", "RuntimeError: CUDA error: uncorrectable ECC error encountered"),
    ("signal", "killed by SIGKILL"),
    ("soft_hang", "no progress for 60 s"),
    ("node_lost", "no heartbeat for 30 s"),
)


def write_large_job(run_dir: Path, ranks: int, incidents: int, text: str = "") -> None:
    """Write a completed job. `text` is appended to the job's name, and to every node name, message and stack."""
    chance, at, step = random.Random(1), START, 0
    history: list = [r.HistoryHeader(at, r.VERSION, f"llama{text}", 1, 1, {}, num_in_job_restarts=10)]
    for round in range(incidents + 1):
        step -= step % SAVE_EVERY
        resume = r.ResumedFrom(step, 1, 0, ranks, False, True, "") if step else None
        history += [r.RoundBegan(at + 1, round, ranks, 0, resume), r.RoundEntered(at + 4, round, 8)]
        at += 4 + chance.uniform(20, 40)
        first = at, step + 1
        for _ in range(chance.randint(20, 90)):
            at, step = at + 20 * STEP_S, step + 20
            history.append(r.ProgressSample(at, round, step, *first, 1))
            if step % SAVE_EVERY == 0:
                history.append(r.LoggedLine(at, "checkpoint", "committed", round=round, fields={"step": step}))
        if round % max(incidents // 250, 1) == 0:
            work_s = [1.8 + (rank * 7919 + round) % 100 / 1000 for rank in range(ranks)]
            work_s[int(ranks * SLOW_RANK_SHARE)] *= 2.2 if round > incidents / 2 else 1
            history.append(rank_times(at, round, work_s))
        if round < incidents:
            history.append(_failure(chance, at, round, ranks, step, text))
            at = history[-1].at
    history += [r.LoggedLine(at, "complete", "done", round=incidents), r.AttemptEnded(at + 1, 0, "completed")]
    (run_dir / "history").mkdir(parents=True)
    (run_dir / "history" / "1.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(history))


def _failure(chance: random.Random, at: float, round: int, ranks: int, step: int, text: str) -> r.RoundFailed:
    (kind, message), rank = CAUSES[round % len(CAUSES)], chance.randrange(ranks) if round % 10 else 1
    node, stale_s = f"gpu{rank // 8:04}{text}", {"soft_hang": 60.0, "node_lost": 30.0}.get(kind, 0.0)
    detail = f"{TRACEBACK}{message}{text}" if kind == "exception" else ""
    cause = r.RankFailure(
        rank, at, node, node, 1, f"{node}/0", 1, round, kind, message + text, detail, step=step, stale_s=stale_s
    )
    stacks = dict.fromkeys(range(min(ranks, 32)), f"{TRACEBACK}all_reduce{text}") | {rank: f"{TRACEBACK}stuck{text}"}
    hang = {"hang": f"rank {rank} blocks the others{text}", "stacks": stacks} if kind == "soft_hang" else {}
    return r.RoundFailed(at + stale_s + 1, round, cause, **hang)
