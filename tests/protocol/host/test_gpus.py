"""Counting AMD GPUs from sysfs."""

from importlib.machinery import ModuleSpec

import pytest

from perdure.protocol.host import gpus
from perdure.protocol.host.gpus import count_gpus


@pytest.mark.parametrize(
    ("environ", "count"),
    [
        ({}, 3),
        ({"ROCR_VISIBLE_DEVICES": "1,2"}, 2),
        ({"ROCR_VISIBLE_DEVICES": "1,2", "HIP_VISIBLE_DEVICES": "0"}, 1),
        ({"HIP_VISIBLE_DEVICES": "0,1", "CUDA_VISIBLE_DEVICES": "0"}, 2),
        ({"CUDA_VISIBLE_DEVICES": ""}, 0),
    ],
)
def test_a_container_with_three_of_four_amd_gpus(tmp_path, environ, count):
    for index, minor in enumerate((0, 128, 129, 130, 131)):
        node = tmp_path / f"sys/class/kfd/kfd/topology/nodes/{index}"
        node.mkdir(parents=True)
        (node / "properties").write_text(f"simd_count {minor and 1216}\ndrm_render_minor {minor}\n")
    (tmp_path / "dev/dri").mkdir(parents=True)
    for minor in (128, 129, 131):
        (tmp_path / f"dev/dri/renderD{minor}").touch()
    assert count_gpus(environ, ["kfd"], tmp_path) == count
    assert count_gpus({}, ["kfd", "nvidia0"], tmp_path) == 1
    assert count_gpus(environ, [], tmp_path) == 0


def test_a_rocm_build_is_recognized_by_its_library(tmp_path, monkeypatch):
    monkeypatch.setattr(gpus, "find_spec", lambda name: ModuleSpec(name, None, origin=str(tmp_path / "__init__.py")))
    (tmp_path / "lib").mkdir()
    assert not gpus.torch_has_rocm()
    (tmp_path / "lib/libtorch_hip.so").touch()
    assert gpus.torch_has_rocm()
