"""Writes the histories of a training's jobs directly as records, with exact times."""

import datetime
import random
from pathlib import Path

import msgspec

from perdure.controller.history import records as r
from perdure.protocol.training import new_attempt_id

HOUR = 3600.0
MONDAY = datetime.datetime(2026, 11, 2).timestamp()


class Written:
    """One attempt. Its time passes only in `wait`, in its steps, and in the given `setup_s`."""

    def __init__(self, run_dir, at, *, ranks=8, save="/ckpt", id=7, script="train.py", attempt=1, former_ids=()):
        self.run_dir = Path(run_dir)
        self.at = at
        self.ranks = ranks
        self.round = None
        self.step = 0
        self.mark = r.TrainingMark(script, save, new_attempt_id(id, int(at), 0) if id else 0, former_ids)
        self.records = [r.HistoryHeader(at, r.VERSION, self.run_dir.name, attempt, 1, {}, has_typed_fields=True)]

    def wait(self, seconds):
        self.at += seconds
        return self

    def log(self, event, text="", **fields):
        self.records.append(r.LoggedLine(self.at, event, text, round=self.round, fields=fields))
        return self

    def train(self, after, until, *, step_s=HOUR, save_every=10, setup_s=0.0, is_frameworks=False, stall_s=0.0):
        """Run a round. is_frameworks: the script's framework loads the checkpoint. stall_s: the time of each save."""
        self.round = 0 if self.round is None else self.round + 1
        resume = None
        if after and not is_frameworks:
            resume = r.ResumedFrom(after, self.mark.attempt_id, 0, self.ranks, False, True, "")
        self.records.append(r.RoundBegan(self.at, self.round, self.ranks, 0, resume, self.mark))
        self.records.append(r.RoundEntered(self.at, self.round, 0))
        if after and is_frameworks:
            self.log("framework_checkpoint", step=after)
        first_at = self.wait(setup_s).at + step_s
        stalled_s = 0.0
        for step in range(after + 1, until + 1):
            self.wait(step_s)
            self.step = step
            self.records.append(r.ProgressSample(self.at, self.round, step, first_at, after + 1, 1, stalled_s))
            if save_every and step % save_every == 0:
                stalled_s += stall_s
                self.wait(stall_s).log("checkpoint", step=step, save_round=self.round)
        return self

    def fail(self, kind="signal", message="killed by SIGKILL", node="n1", stale_s=0.0):
        self.wait(stale_s)
        cause = r.RankFailure(1, self.at, node, node, 1, f"{node}/0", 1, self.round, kind, message, stale_s=stale_s)
        self.records.append(r.RoundFailed(self.at, self.round, cause))
        return self

    def end(self, code=143):
        """Write the history. Code 0 completes the training."""
        self.log("complete" if code == 0 else "ending")
        reason = "completed" if code == 0 else "stopped"
        self.records.append(r.AttemptEnded(self.at, code, reason, completes_training=code == 0))
        (self.run_dir / "history").mkdir(parents=True)
        (self.run_dir / "history" / "1.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(self.records))
        return self


def write_long_training(runs, jobs=12, text=""):
    """Write jobs of about three days with faults, queues, a rollback and a resize. `text` is added to all names."""
    chance = random.Random(1)
    at = MONDAY + 40 * HOUR
    step = 0
    for number in range(jobs):
        ranks = 1024 if number < jobs // 2 else 2048
        job = Written(
            runs / str(4100 + number), at, ranks=ranks, save=f"/data/llama{text}", script=f"pretrain{text}.py"
        )
        if number == 7:
            step -= 400
            job.log("rollback", step=step)
        for faults_left in reversed(range(chance.randint(2, 5))):
            job.train(step, step + chance.randint(100, 400), step_s=270, save_every=20, setup_s=600, stall_s=40)
            step = job.step - job.step % 20
            if faults_left:
                node = f"gpu{chance.randrange(9):03}"
                job.fail(*chance.choice([("signal", "killed by SIGKILL"), ("node_lost", "no heartbeat")]), node, 300)
                job.wait(chance.uniform(100, 900))
        at = job.end(0 if number == jobs - 1 else 143).at + chance.expovariate(1 / 4) * HOUR
