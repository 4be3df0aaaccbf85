"""The controller keeps a precaution in addition to the user's checkpoints."""

import msgspec

from perdure.protocol.checkpoints import SaveEvent, ShardFailure

from ..harness_with_saves import BOTH, DURABLE, SavingHarness


def start():
    settings = msgspec.structs.replace(BOTH, non_persistent_local_ckpt_dir=None, most_recent_k=1, save_interval=100)
    job = SavingHarness((1,), settings).open()
    job.published(100)
    return job


def precaution(job, step):
    save = job.save(step)
    job.report_saves("n0", job.save_report(save, SaveEvent.WRITTEN, DURABLE, 0, is_precaution=True))
    job.report_saves("n0", job.save_report(save, SaveEvent.COMMITTED, DURABLE))


def test_precautions_replace_each_other_but_no_periodic_checkpoint():
    job = start()
    precaution(job, 129)
    precaution(job, 159)
    assert job.pruned("n0", DURABLE) == [129]
    job.published(200)
    assert sorted(job.pruned("n0", DURABLE)) == [100, 129, 159]


def test_a_precaution_becomes_regular_if_the_trainer_asks_for_its_step():
    job = start()
    precaution(job, 129)
    job.report("n0/0", awaits_repeat=129)
    precaution(job, 159)
    assert job.pruned("n0", DURABLE) == [100]


def test_a_precaution_that_is_left_out_is_not_missed():
    job = start()
    job.report_saves(
        "n0",
        job.save_report(job.save(129), SaveEvent.FAILED, DURABLE, 0, failure=ShardFailure.REPLACED, is_precaution=True),
    )
    assert not job.logged("save_replaced")
    assert job.state.saves.tallies[DURABLE].tried_count == 1
