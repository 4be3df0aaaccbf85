"""Which of torchtitan's own checkpoints a round loads."""

from types import SimpleNamespace

import pytest

from perdure.integrations.torchtitan.checkpoints import TitanCheckpoints


@pytest.mark.parametrize("marker", [".metadata", "metadata.pkl"])
def test_the_newest_complete_checkpoint_of_either_manager_is_loaded(tmp_path, marker):
    for step in (4, 8, 12):
        (tmp_path / f"step-{step}").mkdir()
    for step in (4, 8):
        (tmp_path / f"step-{step}" / marker).touch()
    training = SimpleNamespace(native=SimpleNamespace(choose=lambda path, step: path, chosen=None))
    manager = SimpleNamespace(folder=str(tmp_path))
    loaded = TitanCheckpoints(training, manager, 20).load(lambda step: (manager.folder, step), -1)
    assert loaded == (str(tmp_path), 8)


@pytest.mark.parametrize(("load_only", "expected"), [(False, [7]), (True, [])])
def test_a_requested_save_ignores_the_interval_once(tmp_path, load_only, expected):
    saved = []

    def save(step):
        if step % manager.interval == 0:
            saved.append(step)

    manager = SimpleNamespace(folder=str(tmp_path), interval=10, load_only=load_only, save=save)
    TitanCheckpoints(None, manager, 20).save_now(7)
    manager.save(8)
    assert saved == expected
