"""Renaming a framework's checkpoint into place, and finding the newest one of this job."""

from perdure.worker_runtime.training.boundary import files


def fill(folder, **texts):
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (folder / name).write_text(text)


def read(folder):
    return {each.name: each.read_text() for each in folder.iterdir()}


def test_a_checkpoint_replaces_an_older_one_and_keeps_additional_files(tmp_path):
    fill(tmp_path / "hidden", weights="new")
    fill(tmp_path / "final", weights="old", card="of a subclass")
    files.commit(tmp_path / "hidden", tmp_path / "final")
    files.commit_on_node(tmp_path / "hidden", tmp_path / "final")
    assert read(tmp_path / "final") == {"weights": "new", "card": "of a subclass"}
    assert [each.name for each in tmp_path.iterdir()] == ["final"]


def test_a_node_with_its_own_disk_publishes_its_files(tmp_path):
    for text in ("first", "second"):
        fill(tmp_path / "hidden", random=text)
        files.commit_on_node(tmp_path / "hidden", tmp_path / "final")
        assert read(tmp_path / "final") == {"random": text}


def test_only_this_for_resume_checkpoint_is_resumed_unasked(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "one")
    record, (deleted, kept, weights) = files.FrameworkSaves(tmp_path, 0), (str(tmp_path / name) for name in "abc")
    assert record.latest() is None
    fill(tmp_path, b="")
    record.add(deleted, 4, is_latest=True)
    record.add(kept, 5, is_latest=True)
    record.add(weights, 6, is_latest=False)
    assert (record.latest(), record.steps()) == (kept, {kept: 5, weights: 6})
    assert files.FrameworkSaves(tmp_path, 1).latest() is None
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "two")
    assert files.FrameworkSaves(tmp_path, 0).latest() is None
