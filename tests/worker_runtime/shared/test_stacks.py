"""FaultReport the main thread's position in faulthandler's output."""

import sysconfig
import threading
from pathlib import Path

import pytest

import perdure
from perdure.worker_runtime.shared.stacks import format_stacks, framework_call_of, library_call_of, main_thread_of

LIBRARY = sysconfig.get_path("stdlib")
OTHER = f"""Thread 0x00007f1 (most recent call first):
  File "{LIBRARY}/threading.py", line 327 in wait
  File "/home/me/loader.py", line 4 in fetch
"""
MAIN = f"""(most recent call first):
  File "{Path(threading.__file__)}", line 12 in acquire
  File "/opt/base/lib/python3/dist-packages/torch/serialization.py", line 5 in save
  File "<frozen importlib._bootstrap>", line 7 in _find_and_load
  File "{Path(perdure.__file__).parents[1]}/integrations/huggingface/adapter.py", line 375 in on_step_end
  File "/home/me/my model/train.py", line 88 in step
  File "/home/me/my model/train.py", line 99 in <module>
"""


@pytest.mark.parametrize(
    ("printed", "place"),
    [
        (f"loss 3\n{OTHER}\nCurrent thread 0x00007f2 {MAIN}", ("/home/me/my model/train.py:88", "step")),
        (f"Current thread 0x00007f1 {OTHER}\nThread 0x00007f2 {MAIN}", ("/home/me/my model/train.py:88", "step")),
        (f"{OTHER}\nThread 0x00007f2 {MAIN}", ("/home/me/my model/train.py:88", "step")),
        (f'Thread 0x1 (most recent call first):\n  File "{LIBRARY}/x.py", line 3 in f\n', (f"{LIBRARY}/x.py:3", "f")),
        ("Thread 0x1 (most recent call first):\n  <no Python frame>\n", ("", "")),
        ("loss 3\n", ("", "")),
    ],
)
def test_the_innermost_frame_of_the_program_is_named(printed: str, place: tuple[str, str]) -> None:
    assert main_thread_of(printed) == place


def test_the_main_thread_comes_first_and_the_dumping_thread_is_omitted() -> None:
    ours = 'Current thread 0x3 (most recent call first):\n  File "/x/stacks.py", line 1 in print_now\n'
    assert format_stacks(f"{ours}\n{OTHER}\nThread 0x2 {MAIN}") == f"Thread 0x2 {MAIN}\n{OTHER}".strip()
    assert format_stacks("") == ""


def test_the_frame_inside_a_framework_is_found_unless_the_script_itself_is_blocked():
    script = '  File "pretrain.py", line 75 in <module>\n'
    framework = '  File "/env/site-packages/megatron/train.py", line 9 in train_step\n'
    assert library_call_of(f"Thread 0x1\n{framework}{script}").function == "train_step"
    assert library_call_of(f"Thread 0x1\n{script}{framework}") is None


def test_the_innermost_frame_in_a_framework_is_found_below_the_scripts_call():
    script = '  File "pretrain.py", line 75 in <module>\n'
    outer = '  File "/env/site-packages/megatron/train.py", line 9 in train_step\n'
    inner = '  File "/env/site-packages/megatron/p2p.py", line 4 in _communicate\n'
    torch = '  File "/env/site-packages/torch/cuda/__init__.py", line 2 in synchronize\n'
    found = framework_call_of(f"Thread 0x1\n{torch}{inner}{outer}{script}")
    assert found == ("/env/site-packages/megatron/p2p.py:4", "_communicate")
    assert framework_call_of(f"Thread 0x1\n{script}{outer}{script}") == ("", "")
