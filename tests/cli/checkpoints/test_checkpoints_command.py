"""`perdure checkpoints` on real checkpoints that are complete, unfinished or damaged."""

import fcntl
import os
import re
import shutil
import struct
import subprocess
import sys
import termios
from pathlib import Path

import pytest

from perdure.checkpoint_io.daemon.execution import carry_out
from perdure.checkpoint_io.daemon.inventory import durable_inventory
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import MANIFEST, TRACKER, data_name, local_name, saving_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import BadFormat
from perdure.cli.checkpoints.listing import read_rows, span
from perdure.cli.checkpoints.verifying import verify
from perdure.cli.main import main
from perdure.protocol.checkpoints import Certify, SaveEvent, SaveId, Tier
from perdure.protocol.messages.agent_daemon import Begin

from ...checkpoint_io.sample_checkpoints import flip_bit, local_save_of, small_shard, written_save
from ...mentions import Mentions
from ..checkpoint_directories import PERDURE, aged, call, objects, published, save_of, steps

# ---- list -----------------------------------------------------------------------------------------------------


def without_ages(table: str) -> list[str]:
    """Ages increase between calls, so they cannot be compared."""
    return [re.sub(r" +\d+ (s|min)  ", "  ", line) for line in table.splitlines()]


def test_the_table_has_both_tiers_the_newest_last(save: Path, local: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, out, err = call(capsys, "--save", save, "--local", local, "list")
    head, *lines = out.splitlines()
    assert (code, err) == (0, "")
    assert head.split()[:5] == ["step", "tier", "size", "complete", "verified"]
    assert head.split()[5:] == ["certified", "world", "replicas", "age", "folder"]
    assert [line.split()[:2] for line in lines] == [
        ["10", "durable"],
        ["20", "durable"],
        ["25", "local"],
        ["30", "durable"],
        ["35", "local"],
        ["40", "durable"],
        ["45", "local"],
    ]
    assert lines[0].split()[2:9] == ["8.3", "kB", "yes", "-", "-", "2", "-"]
    assert lines[0].endswith(" s  iter_0000010")
    assert lines[2].split()[2:9] == ["8.3", "kB", "yes", "-", "-", "2", "2"]
    assert lines[2].endswith(" s  n0/iter_0000025.abc-1 (+1)")
    assert " no: not committed: " in lines[5]
    assert " no: 1 of 2 shards not here (rank 0)  " in lines[6]
    for words in (["list", "--save", save, "--local", local], ["--save", save, "--local", local]):
        assert without_ages(call(capsys, *words)[1]) == without_ages(out)


def test_a_certified_checkpoint_is_marked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for step in (10, 20):
        published(tmp_path, step)
    begin = Begin("n0", "127.0.0.1", str(tmp_path), None, 60.0, None, durable=True)
    (reported,) = carry_out(Certify(save_of(10)), begin, print, print)
    assert reported.event is SaveEvent.CERTIFIED
    with pytest.raises(BadFormat, match="has been replaced by"):  # another checkpoint has taken its name
        carry_out(Certify(save_of(20, round=0)), begin, print, print)
    assert [each["certified"] for each in objects(capsys, "--save", tmp_path)] == [True, False]
    found = [(report.save.step, report.event) for report in durable_inventory(begin).reports]
    assert found == [(20, SaveEvent.COMMITTED), (10, SaveEvent.COMMITTED), (10, SaveEvent.CERTIFIED)]


def test_json_output_has_one_object_per_line(save: Path, local: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = objects(capsys, "--save", save, "--local", local)
    first, copied = found[0], found[2]
    assert (first["step"], first["tier"], first["epoch"], first["round"]) == (10, "durable", "abc", 1)
    assert (first["complete"], first["verified"], first["bytes"], first["world_size"]) == (True, None, 8262, 2)
    assert first["folders"] == [str(save / "iter_0000010")]
    assert 0 <= first["age_s"] < 60
    assert [(each["step"], each["replicas"]) for each in found if each["tier"] == "local"] == [
        (25, 2),
        (35, 1),
        (45, 0),
    ]
    assert len(copied["folders"]) == 2
    assert [each["step"] for each in found if not each["complete"]] == [40, 45]
    assert not any(each["damaged"] for each in found)
    (only,) = objects(capsys, "list", "--step", 25, "--save", save, "--local", local)
    assert only["tier"] == "local"


def test_incomplete_checkpoints_are_listed_with_the_reason(
    save: Path, local: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (save / "iter_0000010" / data_name(1, 0)).unlink()
    mark_bad(save / "iter_0000020", "its digest was wrong when rank 3 read it")
    (save / "iter_0009999").mkdir()
    with open(local / "n0" / local_name(save_of(35)) / data_name(0, 0), "ab") as file:
        file.write(b"more")
    found = {(each["step"], each["tier"]): each for each in objects(capsys, "--save", save, "--local", local)}
    reasons = {key: each["why"] for key, each in found.items() if each["damaged"]}
    assert "__1_0.distcp is missing" in reasons.pop((10, "durable"))
    assert reasons.pop((20, "durable")) == "its digest was wrong when rank 3 read it"
    assert "neither a manifest" in reasons.pop((9999, "durable"))
    assert reasons.pop((35, "local")).startswith(
        "rank 0 on n0: __0_0.distcp has 4100 bytes, its sidecar says 4096; 1 of 2"
    )
    assert reasons == {}
    assert "  BAD: its digest was wrong" in call(capsys, "--save", save)[1]


def test_a_checkpoint_of_plain_torch_is_listed_and_never_deleted(
    save: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    foreign = save / "iter_0000005"
    foreign.mkdir()
    (foreign / ".metadata").write_bytes(b"only a verification opens this")
    assert "  yes, but not written by perdure  " in call(capsys, "--save", save)[1]
    assert call(capsys, "verify", "--save", save)[0] == 1
    code, out, _ = call(capsys, "prune", "--save", save, "--keep", 1, "--yes")
    assert code == 0
    assert "has not written, 1 here; delete those by hand" in out
    assert "iter_0000005 was not written by perdure" in call(capsys, "prune", "--save", save, "--step", 5)[2]
    assert foreign.exists()
    assert "was not written by perdure" in call(capsys, "copy", "--save", save, "--step", 5, save / "out")[2]


def test_a_closed_stdout_pipe_is_not_an_error(save: Path) -> None:
    read, write = os.pipe()
    os.close(read)
    with open(write, "wb") as closed:
        command = [str(PERDURE), "checkpoints", "--save", str(save)]
        done = subprocess.run(command, stdout=closed, stderr=subprocess.PIPE, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


# ---- folders --------------------------------------------------------------------------------------------------


def test_directories_default_to_the_configured_ones(
    save: Path, local: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("perdure.toml").write_text(
        f'save = "{save}"\nnon_persistent_local_ckpt_dir = "/no/such/disk"\nnon_persistent_save_interval = 5\n'
    )
    assert len(objects(capsys)) == 4
    assert "/no/such/disk is configured, but does not exist on this machine" in call(capsys)[2]
    monkeypatch.setenv("PERDURE_NON_PERSISTENT_LOCAL_CKPT_DIR", str(local))
    assert len(objects(capsys)) == 7
    assert len(objects(capsys, "--local", "local")) == 3
    Path("perdure.toml").write_text("save_interval = 5\nno_such_knob = 1\n")
    code, _, err = call(capsys)
    assert (code, err.splitlines()[0]) == (78, "perdure checkpoints: 3 errors in the configuration:")


def test_missing_directories_are_reported(
    save: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    code, out, err = call(capsys)
    assert (code, out) == (78, "")
    assert "no checkpoint directory is configured" in err
    code, out, err = call(capsys, "--save", save, "--local", "typo")
    assert (code, out) == (78, "")
    assert err == f"perdure checkpoints: {tmp_path / 'typo'} is not a directory on this machine; correct the path\n"
    (tmp_path / "empty").mkdir()
    assert call(capsys, "--save", "empty")[:2] == (0, f"no checkpoints in {tmp_path / 'empty'}\n")
    code, _, err = call(capsys, "verify", "--save", "empty")
    assert (code, "nothing was verified" in err) == (1, True)
    code, _, err = call(capsys, "list", "--save", save, "--step", 11)
    assert (code, err) == (1, "perdure checkpoints: step 11 is in neither tier; complete steps: 10, 20, 30\n")


# ---- verify ---------------------------------------------------------------------------------------------------


def test_verify_reads_finished_checkpoints(save: Path, local: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = objects(capsys, "verify", "--save", save, "--local", local)
    assert {each["step"]: each["verified"] for each in found} == {
        **dict.fromkeys((10, 20, 25, 30, 35, 45), True),
        40: None,
    }
    assert call(capsys, "verify", "--save", save, "--local", local)[0] == 0


@pytest.mark.parametrize("name", [data_name(1, 0), data_name(0, 1), sidecar_name(0), ".metadata", "manifest.json"])
def test_verify_finds_a_flipped_bit_in_a_committed_checkpoint(
    save: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    flip_bit(save / "iter_0000020" / name, 200)
    code, out, err = call(capsys, "verify", "--save", save)
    assert code == 1
    assert [line.split()[0] for line in out.splitlines() if "  NO  " in line] == ["20"]
    assert err.startswith("perdure checkpoints: iter_0000020: ")
    assert call(capsys, "verify", "--save", save, "--step", 10)[0] == 0
    assert call(capsys, "verify", "--save", save, "--step", 20)[0] == 1


def test_verify_reads_every_replica_of_a_local_shard(local: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flip_bit(local / "n1" / local_name(save_of(25)) / data_name(0, 0), 77)
    code, _, err = call(capsys, "verify", "--local", local)
    assert code == 1
    assert err.count("\n") == 1
    assert "n0/iter_0000025.abc-1 (+1): on n1: " in err
    assert "their digest differs" in err


def test_verify_ignores_checkpoints_deleted_concurrently(save: Path, local: Path) -> None:
    rows = {(row.step, row.tier): row for row in read_rows(save, local)}
    shutil.rmtree(save / "iter_0000010")
    shutil.rmtree(local / "n1" / local_name(save_of(25)))
    gone, half_gone = rows[10, Tier.DURABLE], rows[25, Tier.LOCAL]
    for row in (gone, half_gone):
        verify(row, lambda _count: None)
    assert (gone.verified, gone.good, half_gone.verified, half_gone.problems) == (None, True, True, ())


def test_verify_reports_checkpoints_marked_as_bad(save: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mark_bad(save / "iter_0000030", "crashed the trainer twice")
    code, _, err = call(capsys, "verify", "--save", save)
    assert (code, err) == (1, "perdure checkpoints: iter_0000030: crashed the trainer twice\n")


# ---- prune ----------------------------------------------------------------------------------------------------


def test_prune_keeps_the_newest_and_is_a_dry_run_without_yes(
    save: Path, local: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ("prune", "--keep", 2, "--save", save, "--local", local)
    code, out, _ = call(capsys, *words)
    assert code == 0
    assert re.sub(r"\d+ s old", "N s old", out).splitlines() == [
        "would delete n0/iter_0000025.abc-1 (+1): local, 8.3 kB, N s old",
        "would delete iter_0000010: durable, 8.3 kB, N s old",
        "nothing was deleted; add --yes to do it",
    ]
    assert len(steps(save)) == 4
    code, out, err = call(capsys, *words, "--yes")
    assert (code, err) == (0, "")
    assert [line.split()[0] for line in out.splitlines()] == ["deleting", "deleting"]
    assert steps(save) == ["iter_0000020", "iter_0000030", saving_name(save_of(40))]
    assert steps(local / "n0") == [local_name(save_of(35))]
    assert steps(local / "n1") == [local_name(save_of(35)), local_name(save_of(45))]
    assert call(capsys, *words, "--yes")[1] == "there is nothing to delete\n"


def test_prune_counts_only_complete_checkpoints(save: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mark_bad(save / "iter_0000030", "no good")
    (save / "iter_0000020" / data_name(0, 0)).unlink()
    assert call(capsys, "prune", "--keep", 1, "--yes", "--save", save)[1] == "there is nothing to delete\n"
    assert len(steps(save)) == 4


def test_prune_keeps_the_only_complete_local_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A job was killed while saving step 200, so the other shard may not exist anywhere."""
    local_save_of(tmp_path, "n0", save_of(100), [0, 1])
    local_save_of(tmp_path, "n0", save_of(150), [0, 1])
    local_save_of(tmp_path, "n0", save_of(200), [0])
    assert call(capsys, "prune", "--keep", 1, "--yes", "--local", tmp_path)[0] == 0
    assert steps(tmp_path / "n0") == [local_name(save_of(150)), local_name(save_of(200))]
    assert call(capsys, "prune", "--step", 150, "--yes", "--local", tmp_path)[0] == 1
    assert steps(tmp_path / "n0") == [local_name(save_of(150)), local_name(save_of(200))]


def test_prune_keeps_a_checkpoint_that_awaits_its_commit(save: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = save / saving_name(save_of(40))
    small_shard(folder, save_of(40), 1, 2)
    aged(folder)
    assert call(capsys, "prune", "--keep", 9, "--yes", "--save", save)[1] == "there is nothing to delete\n"
    assert call(capsys, "prune", "--step", 40, "--yes", "--save", save)[0] == 0
    assert not folder.exists()


def test_prune_deletes_stale_unfinished_checkpoints(
    save: Path, local: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    aged(save / saving_name(save_of(40)))
    small_shard(save / saving_name(save_of(50)), save_of(50), 0, 2)
    unfinished = local / "n0" / local_name(save_of(46))
    unfinished.mkdir()
    (unfinished / data_name(0, 0)).write_bytes(b"half")
    words = ("prune", "--keep", 9, "--yes", "--save", save, "--local", local)
    assert call(capsys, *words)[0] == 0
    assert steps(save)[3:] == [saving_name(save_of(50))]
    assert unfinished.exists()
    aged(unfinished)
    assert call(capsys, *words)[0] == 0
    assert not unfinished.exists()
    assert steps(local / "n1") == [local_name(save_of(step)) for step in (25, 35, 45)]


def test_prune_keeps_an_unfinished_checkpoint_with_a_growing_file(
    save: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = aged(save / saving_name(save_of(40)))
    os.utime(folder / data_name(0, 0))
    assert call(capsys, "prune", "--keep", 9, "--yes", "--save", save)[1] == "there is nothing to delete\n"
    code, _, err = call(capsys, "prune", "--step", 40, "--yes", "--save", save)
    assert code == 1
    assert "may still be in progress" in err


def test_prune_step_never_deletes_the_newest_complete_checkpoint(
    save: Path, local: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mark_bad(save / "iter_0000030", "no good")
    words = ("--yes", "--save", save, "--local", local)
    code, _, err = call(capsys, "prune", "--step", 20, *words)
    assert code == 1
    assert err == Mentions("iter_0000020", "newest", "durable tier", "never deleted")
    assert call(capsys, "prune", "--step", 45, *words)[0] == 1
    assert call(capsys, "prune", "--step", 77, *words)[2] == "perdure checkpoints: there is no checkpoint of step 77\n"
    assert call(capsys, "prune", "--step", 30, *words)[0] == 0
    assert call(capsys, "prune", "--step", 25, *words)[0] == 0
    assert steps(save) == ["iter_0000010", "iter_0000020", saving_name(save_of(40))]
    assert (save / TRACKER).read_text() == "20"
    assert len(steps(local / "n0") + steps(local / "n1")) == 3


@pytest.mark.parametrize(
    "words", [["prune"], ["prune", "--keep", "0"], ["prune", "--keep", "1", "--step", "2"], ["copy"]]
)
def test_required_options_are_enforced(words: list[str], save: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["checkpoints", "--save", str(save), *words])
    assert caught.value.code == 78
    assert "usage: perdure checkpoints" in capsys.readouterr().err


# ---- terminals ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("words", [["verify"], ["copy", "--step", "20", "out"]])
def test_long_work_shows_its_progress_on_a_terminal(save: Path, tmp_path: Path, words: list[str]) -> None:
    reader, terminal = os.openpty()
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 120, 0, 0))
    command = [str(PERDURE), "checkpoints", "--save", str(save), *words]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=terminal, timeout=300, check=True)
    os.close(terminal)
    shown = os.read(reader, 1 << 16).decode()
    os.close(reader)
    assert "0%|" in shown
    assert b"|" not in done.stdout


# ---- words ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.2, "0 s"), (99, "99 s"), (180, "3 min"), (7200, "2 h"), (86400 * 3, "3 d")]
)
def test_ages(seconds: float, text: str) -> None:
    assert span(seconds) == text


def test_the_command_is_torch_free(save: Path) -> None:
    program = "import sys; from perdure.cli import main; main.main(sys.argv[1:]); print('torch' in sys.modules)"
    command = [sys.executable, "-c", program, "checkpoints", "verify", "--save", str(save)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True)
    assert done.stdout.splitlines()[-1] == "False"


def test_prune_keeps_checkpoints_saved_after_a_rollback(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for step in (10, 20, 30):
        published(tmp_path, step)
    commit(tmp_path, written_save(tmp_path, SaveId(15, save_of(0).attempt_id + 1, 0)), created=0.0)
    assert call(capsys, "prune", "--keep", 1, "--yes", "--save", tmp_path)[0] == 0
    assert steps(tmp_path) == ["iter_0000015"]


def test_a_single_checkpoint_of_any_name_is_verified_with_json(tmp_path, capsys):
    folder = published(tmp_path, 10).rename(tmp_path / "latest")
    (listed,) = objects(capsys, "verify", "--save", published(tmp_path, 20).parent)
    (row,) = objects(capsys, "verify", "--save", folder)
    assert row.keys() == listed.keys()
    assert (row["step"], row["world_size"], row["verified"], row["folders"]) == (10, 2, True, [str(folder)])
    for name in (data_name(0, 0), MANIFEST):
        (folder / name).write_bytes(b"damaged")
        (row,) = objects(capsys, "verify", "--save", folder)
        assert (row["verified"], row["damaged"], name in row["problems"][0]) == (False, True, True)
        assert call(capsys, "verify", "--save", folder, "--json")[0] == 1
