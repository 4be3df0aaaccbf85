"""A state that does not fit is refused before it is changed, and conversions are logged by name."""

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch

from perdure.checkpoint_io.format.directory_key import contents_of, make_key, path_of, seal
from perdure.checkpoint_io.format.names import committed_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import decode_sidecar, digest_of, encode_sidecar
from perdure.checkpoint_io.restore.plan import loses, overlaps_itself
from perdure.checkpoint_io.restore.restore import RestoreError, ShardLocations, StateMismatch, Untrusted, restore
from perdure.checkpoint_io.state.flatten import UNSAVED, flatten
from perdure.checkpoint_io.state.framing import frame
from perdure.protocol.checkpoints import Resume

from ..shards import SAVE, resume_of, whole, write_shard
from . import sample_values
from .sample_values import Hostile, Mine, durable, numbers

DTYPES = [
    torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex64, torch.complex128, torch.bool,
    torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8,
]  # fmt: skip


@pytest.mark.parametrize(("saved", "wanted"), list(itertools.product(DTYPES, DTYPES)))
def test_a_conversion_keeps_every_number_or_is_refused(saved: torch.dtype, wanted: torch.dtype) -> None:
    """Floats may lose precision, which is the purpose of other float types. No other loss is allowed."""
    if saved.is_floating_point or saved.is_complex:
        kept = wanted.is_complex or (saved.is_floating_point and wanted.is_floating_point)
        assert loses(saved, wanted) is not kept
        return
    ends = (
        [0, 1] if saved == torch.bool else [torch.iinfo(saved).min, torch.iinfo(saved).max - 1, torch.iinfo(saved).max]
    )
    after = torch.tensor(ends, dtype=saved).to(wanted).to(torch.complex128).real.tolist()
    assert loses(saved, wanted) is (after != [float(each) for each in ends] or _is_rounded(saved, wanted))


def _is_rounded(saved: torch.dtype, wanted: torch.dtype) -> bool:
    """The largest 64-bit integers are not exact in a double either."""
    return saved == torch.int64 and wanted not in (torch.int64,)


def test_conversions_are_logged_and_lossy_ones_are_refused(tmp_path: Path) -> None:
    tensors = {"a": numbers(4), "b": numbers(4), "n": numbers(4, dtype=torch.int64), "same": numbers(2)}
    resume = resume_of([write_shard(durable(tmp_path), 0, 1, whole(tensors), {"x": 5})], durable=True)
    state: dict[str, Any] = {
        "a": torch.zeros(4, dtype=torch.bfloat16),
        "b": torch.zeros(4, dtype=torch.float64),
        "same": torch.zeros(2),
    }
    [note] = restore(state, resume, ShardLocations(save=tmp_path)).notes
    assert note == '"a", "b": converted, float32 to bfloat16, float32 to float64'
    wrong = {
        "a": torch.full((4,), 9, dtype=torch.int64),
        "n": torch.full((4,), 9, dtype=torch.int32),
        "same": torch.full((2,), 9.0),
        "x": 9,
    }
    with pytest.raises(StateMismatch) as caught:
        restore(wrong, resume, ShardLocations(save=tmp_path))
    assert "'a' is torch.int64 in the state, and was saved as torch.float32" in str(caught.value)
    assert "'n' is torch.int32 in the state, and was saved as torch.int64" in str(caught.value)
    assert wrong["x"] == 9
    assert all(bool((wrong[name] == 9).all()) for name in ("a", "n", "same"))


def test_a_removed_class_is_a_mismatch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checkpoint is intact and older ones would not fit either, so the job must not fall back to them."""
    resume = resume_of([write_shard(durable(tmp_path), 0, 1, whole({"w": numbers(4)}), {"x": Mine(5)})], durable=True)
    state: dict[str, Any] = {"w": torch.zeros(4), "x": None}
    monkeypatch.delattr(sample_values, "Mine")
    with pytest.raises(StateMismatch, match=r"'x' .*Mine"):
        restore(state, resume, ShardLocations(save=tmp_path), trust=True)
    assert not state["w"].any()


SAVED_LISTS = {"groups": [{"lr": 1, "w": 0}, {"lr": 2, "w": 0}, {"lr": 3, "w": 0}], "layers": [[0, 0], [0]]}


def lists(tmp_path: Path) -> Resume:
    """Write tensors named as a list of mappings and a list of lists, from two ranks."""
    one = {f"groups.{n}.w": numbers(2) for n in range(3)} | {f"layers.{n}": numbers(2) for n in range(2)}
    paths = {f"groups.{n}.lr": ("groups", n, "lr") for n in range(3)}
    values = {f"groups.{n}.lr": n for n in range(3)}
    digest = write_shard(durable(tmp_path), 0, 1, whole(one), values, paths=paths)
    return resume_of([digest], durable=True)


def test_a_shorter_list_and_a_missing_tensor_are_mismatches(tmp_path: Path) -> None:
    resume = lists(tmp_path)

    def groups(count: int) -> list[dict[str, Any]]:
        return [{"lr": 9, "w": torch.full((2,), 9.0)} for _ in range(count)]

    state = {"groups": groups(2)}
    with pytest.raises(StateMismatch, match="the list 'groups' has 2 entries in the state, and had more"):
        restore(state, resume, ShardLocations(save=tmp_path))
    assert all(group["lr"] == 9 and bool((group["w"] == 9).all()) for group in state["groups"])
    with pytest.raises(StateMismatch, match="the list 'layers' has 1 entries"):
        restore({"layers": [torch.zeros(2)]}, resume, ShardLocations(save=tmp_path))
    restore(state := {"groups": None}, resume, ShardLocations(save=tmp_path))
    torch.testing.assert_close(state["groups"], [{"w": numbers(2), "lr": n} for n in range(3)])
    with pytest.raises(StateMismatch, match=r"groups\.3\.lr"):
        restore({"groups": groups(4)}, resume, ShardLocations(save=tmp_path))
    with pytest.raises(StateMismatch, match=r"'groups\.0\.w' is in the checkpoint but not in the state"):
        restore({"groups": [{"lr": 0} for _ in range(3)]}, resume, ShardLocations(save=tmp_path))


def test_list_entries_written_by_other_ranks_count(tmp_path: Path) -> None:
    """With an unchanged world size a rank reads only its own sidecar, which names what it left to others."""
    left = {"layers.1": 0}
    digests = [
        write_shard(durable(tmp_path), 0, 2, whole({"layers.0": numbers(2), "layers.1": numbers(2)})),
        write_shard(durable(tmp_path), 1, 2, whole({"layers.0": numbers(2)}), left_to=left),
    ]
    resume = resume_of(digests, local=True)
    folder = tmp_path / "local"
    folder.mkdir()
    durable(tmp_path).rename(folder / f"iter_{SAVE.step:07d}.{SAVE.attempt_id:x}-{SAVE.round}")
    with pytest.raises(StateMismatch, match="the list 'layers' has 1 entries"):
        restore({"layers": [torch.zeros(2)]}, resume, ShardLocations(local=folder, node="n", rank=1, world_size=2))


@pytest.mark.parametrize(
    "target",
    [
        torch.zeros(1).expand(4),
        torch.zeros(2, 1).expand(2, 4),
        torch.zeros(8).as_strided((4, 3), (1, 1)),
        torch.zeros(8).unfold(0, 4, 1),
    ],
)
def test_a_target_that_shares_memory_with_itself_is_refused(tmp_path: Path, target: torch.Tensor) -> None:
    tensors = {"other": numbers(3), "w": numbers(*target.shape)}
    resume = resume_of([write_shard(durable(tmp_path), 0, 1, whole(tensors))], durable=True)
    state = {"other": torch.full((3,), 9.0), "w": target}
    with pytest.raises(StateMismatch, match=r"'w' .* share memory .*clone"):
        restore(state, resume, ShardLocations(save=tmp_path))
    assert bool((state["other"] == 9).all())


def test_views_that_share_nothing_are_targets() -> None:
    for target in (
        torch.zeros(6, 4).t(), torch.zeros(16)[::2], torch.zeros(4, 4)[1:, 2:], torch.zeros(0).expand(3, 0),
        torch.zeros(1, 1).expand(1, 1), torch.zeros(2, 3, 4).permute(2, 0, 1), torch.tensor(1.0),
    ):  # fmt: skip
        assert not overlaps_itself(target)


def test_every_dtype_is_saved_or_refused_at_the_first_save() -> None:
    for dtype in {each for each in vars(torch).values() if isinstance(each, torch.dtype)}:
        if dtype in UNSAVED:
            with pytest.raises(TypeError):
                frame(dtype, (2,))
        else:
            assert frame(dtype, (2,)).nbytes == 2 * dtype.itemsize


@pytest.mark.filterwarnings("ignore")
def test_tensors_that_are_not_plain_data_are_refused() -> None:
    plain = torch.ones(2, 2)
    kinds: dict[str, torch.Tensor] = {
        "quantized": torch.quantize_per_tensor(plain, 0.1, 0, torch.qint8),
        "csr": plain.to_sparse_csr(),
        "meta": plain.to("meta"),
        "jagged": torch.nested.nested_tensor([plain], layout=torch.jagged),
        "nested": torch.nested.nested_tensor([plain]),
    }
    for name, tensor in kinds.items():
        with pytest.raises(TypeError, match=name):
            flatten({name: tensor})
    inside: list[BaseException] = []

    def look(tensor: torch.Tensor) -> torch.Tensor:
        try:
            flatten({"traced": tensor})
        except TypeError as error:
            inside.append(error)
        return tensor

    torch.func.vmap(look)(plain)
    assert len(inside) == 1


# ---- trust ------------------------------------------------------------------------------------------------------


def sealed(folder: Path, key: bytes) -> bytes:
    """Seal the shard that `write_shard` wrote, and return its sidecar's digest."""
    path = folder / sidecar_name(0)
    sidecar = decode_sidecar(path.read_bytes())
    data = encode_sidecar(_with_seal(sidecar, seal(key, contents_of(sidecar))))
    path.write_bytes(data)
    return digest_of(data)


def _with_seal(sidecar: Any, given: bytes) -> Any:
    import msgspec

    return msgspec.structs.replace(sidecar, seal=given)


def test_a_later_job_of_the_same_user_reads_sealed_values(tmp_path: Path) -> None:
    folder = durable(tmp_path)
    write_shard(folder, 0, 1, whole({"w": numbers(3)}), {"x": Mine(4)})
    sealed(folder, make_key(tmp_path))
    unknown = Resume(SAVE, 1, durable=True)
    state: dict[str, Any] = {"w": torch.zeros(3), "x": None}
    restore(state, unknown, ShardLocations(save=tmp_path))
    assert state["x"] == Mine(4)

    path_of(tmp_path).rename(tmp_path / "kept")
    state = {"w": torch.zeros(3), "x": None}
    with pytest.raises(Untrusted, match=r"'x' .*Mine.*does not exist.*pass trust=True") as caught:
        restore(state, unknown, ShardLocations(save=tmp_path))
    assert "\n" not in str(caught.value)
    assert bool((state["w"] == 0).all()), "nothing was changed"
    assert state["x"] is None
    restore(state, unknown, ShardLocations(save=tmp_path), trust=True)
    assert state["x"] == Mine(4)
    make_key(tmp_path)
    with pytest.raises(Untrusted):
        restore(state, unknown, ShardLocations(save=tmp_path))


def test_the_seal_of_another_shard_is_invalid(tmp_path: Path) -> None:
    """A user with write access to the directory copies a seal to a pickle of their own."""
    made = tmp_path / "made"
    key = make_key(tmp_path)
    write_shard(durable(tmp_path), 0, 1, {}, {"x": Mine(4)})
    sealed(durable(tmp_path), key)
    good = decode_sidecar((durable(tmp_path) / sidecar_name(0)).read_bytes()).seal
    write_shard(durable(tmp_path), 0, 1, {}, {"x": Hostile(made)})
    path = durable(tmp_path) / sidecar_name(0)
    path.write_bytes(encode_sidecar(_with_seal(decode_sidecar(path.read_bytes()), good)))
    with pytest.raises(Untrusted):
        restore({"x": None}, Resume(SAVE, 1, durable=True), ShardLocations(save=tmp_path))
    assert not made.exists()
    assert committed_name(SAVE.step) in str(path)
    assert issubclass(Untrusted, RestoreError)


@pytest.mark.parametrize("strided", [False, True])
def test_a_number_that_overflows_a_narrower_dtype_is_refused(tmp_path, strided):
    def target():
        return torch.zeros(3, 2, dtype=torch.float16).T if strided else torch.zeros(2, 3, dtype=torch.float16)

    fits = torch.tensor([[1.0, -65504.0, float("inf")], [float("nan"), 0.0, -float("inf")]])
    tensors = {"fits": fits, "large": torch.full((2, 3), -1e5)}
    resume = resume_of([write_shard(durable(tmp_path), 0, 1, whole(tensors), {})], durable=True)
    state = {"fits": target()}
    restore(state, resume, ShardLocations(save=tmp_path))
    torch.testing.assert_close(state["fits"].float(), fits, equal_nan=True)
    with pytest.raises(StateMismatch, match=r"'large' was saved as torch.float32 and has the magnitude 100000"):
        restore({"large": target()}, resume, ShardLocations(save=tmp_path))
