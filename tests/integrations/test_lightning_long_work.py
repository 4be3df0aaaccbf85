"""The forecast of work that Lightning schedules by time, given a stand-in for Lightning."""

from datetime import timedelta
from types import SimpleNamespace

from perdure.integrations.lightning import long_work
from perdure.integrations.lightning.long_work import FitForecast, LongWork


def test_a_timed_save_is_expected_in_the_step_in_which_its_interval_ends(monkeypatch):
    monkeypatch.setattr(long_work, "time", SimpleNamespace(monotonic=iter([0, 10, 20, 30]).__next__))
    trainer = SimpleNamespace(
        current_epoch=0,
        fit_loop=SimpleNamespace(epoch_loop=SimpleNamespace(batch_idx=0)),
        num_training_batches=100,
        accumulate_grad_batches=1,
        check_val_every_n_epoch=1,
        enable_validation=False,
        checkpoint_callbacks=[SimpleNamespace(_train_time_interval=timedelta(seconds=25), _last_time_checked=0)],
    )
    forecast = FitForecast(trainer)
    assert [forecast.work_after(step) for step in (1, 2, 3)] == [LongWork.NONE, LongWork.SAVE, LongWork.NONE]
