"""What a subclass does beside its hidden checkpoint happens in the output directory."""

import shutil

from perdure.integrations.huggingface.siblings import linked_siblings


def test_files_are_copied_moved_and_created(tmp_path):
    for name in ("copied", "moved", "checkpoint-1"):
        (tmp_path / name).write_text(name)
    hidden = tmp_path / ".perdure-partial"
    checkpoint = hidden / "checkpoint-1"
    with linked_siblings(checkpoint, tmp_path):
        checkpoint.mkdir()
        shutil.copy(hidden / "copied", checkpoint)
        shutil.move(hidden / "moved", checkpoint)
        (hidden / "created").touch()
    assert {path.read_text() for path in checkpoint.iterdir()} == {"copied", "moved"}
    shutil.rmtree(hidden)
    assert {path.name for path in tmp_path.iterdir()} == {"copied", "created", "checkpoint-1"}
