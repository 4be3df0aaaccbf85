"""A client of the store without the job's secret cannot make a rank accept a value."""

from queue import SimpleQueue

import msgspec
import pytest
from torch.distributed import HashStore

from perdure.checkpoint_io.api.store_commit import Committer, NotPublished
from perdure.checkpoint_io.format.sidecar import digest_of
from perdure.checkpoint_io.saving.cadence import Cadence
from perdure.checkpoint_io.saving.due_steps import DueSteps
from perdure.checkpoint_io.saving.interval import FIRST_STEPS
from perdure.checkpoint_io.saving.measurements import Measurements
from perdure.checkpoint_io.saving.replicas import ReplicaFinder
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.checkpoint_io.state.signed_store import ForgedValue, sign
from perdure.checkpoint_io.writer.messages import Hashed
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier

SAVE = SaveId(1, 7, 0)


def test_signed_values_are_read_back():
    raw = HashStore()
    ours, theirs = sign(raw, "secret", 0), sign(raw, "secret", 0)
    ours.set("empty", "")
    ours.append("list", "a ")
    theirs.append("list", b"\xff")
    assert (theirs.get("empty"), ours.get("list")) == (b"", b"a \xff")
    assert (ours.compare_set("first", "", "1"), theirs.compare_set("first", "", "2")) == (b"1", b"1")


@pytest.mark.parametrize(
    "forge",
    [
        lambda raw: raw.set("key", ""),
        lambda raw: raw.set("key", b"\xff" * 200),
        lambda raw: raw.set("key", raw.get("key")[:-1]),
        lambda raw: raw.set("key", raw.get("key").replace(b"value", b"other")),
        lambda raw: raw.append("key", "more"),
        lambda raw: raw.set("key", raw.get("neighbour")),
        lambda raw: sign(raw, "secret", 1).set("key", "value"),
        lambda raw: sign(raw, "another job", 0).set("key", "value"),
    ],
    ids=["empty", "junk", "cut", "edited", "extended", "moved", "another round", "another job"],
)
def test_forged_value_is_refused_and_logged_once(forge):
    raw, warnings = HashStore(), []
    store = sign(raw, "secret", 0, warnings.append)
    for key in ("key", "neighbour"):
        store.set(key, "value")
    forge(raw)
    for _ in range(2):
        with pytest.raises(ForgedValue, match="the value of key"):
            store.get("key")
    assert len(warnings) == 1


def test_rank_writes_all_its_tensors_if_the_plan_is_forged():
    raw, answers = HashStore(), SimpleQueue()
    name = digest_of(msgspec.msgpack.encode(((b"a",), (100,)))).hex()
    raw.set("perdure/replicas/1-7-0/planned", "2")
    raw.set(f"perdure/replicas/1-7-0/plan/{name}", msgspec.msgpack.encode([1]))
    finder = ReplicaFinder(RoundContext(0, 2, 7, 0), lambda: sign(raw, "secret", 0), lambda _, to: answers.put(to))
    finder.compare(Hashed(SAVE, (b"a",), (100,), 60.0))
    assert answers.get(timeout=60) == ()
    assert finder.end()


def test_rank_waits_past_a_forged_due_step_for_the_real_one():
    raw, warnings = HashStore(), SimpleQueue()
    raw.set(f"perdure/due/save_interval/7-0-{FIRST_STEPS}", "1000000 1")
    context = RoundContext(1, 2, 7, 0, store=lambda: sign(raw, "secret", 0, warnings.put))
    steps = DueSteps(
        context, Cadence(Measurements(), lambda level, text: None, continuous=True), patience_s=60.0, save_s=60.0
    )
    assert [steps.due(step) for step in range(1, FIRST_STEPS + 1)][-1]
    warnings.get(timeout=60)
    sign(raw, "secret", 0).set(f"perdure/due/save_interval/7-0-{FIRST_STEPS}", f"{FIRST_STEPS + 1} 1")
    assert steps.due(FIRST_STEPS + 1)
    assert steps.end()


def test_forged_result_does_not_confirm_a_commit():
    raw = HashStore()
    raw.set("perdure/save/1-7-0/published", "")
    committer = Committer(1, 2, lambda: sign(raw, "secret", 0), pytest.fail, 60.0)
    future = committer.expect(SAVE)
    committer.on_report(SaveReport(SAVE, SaveEvent.WRITTEN, Tier.DURABLE, 1))
    with pytest.raises(NotPublished, match="not written by this job"):
        future.result(60)
    committer.close()
