"""What the manual says about Triton's own cache of tuning. Triton is real, but the timings are given."""

KERNEL = """
import triton
import triton.language as tl

@triton.jit
def kernel(size, BLOCK: tl.constexpr):
    pass
"""

SCRIPT = """
import os, sys
from unittest.mock import Mock
import triton
from triton.backends.compiler import GPUTarget
sys.path.insert(0, os.getcwd())
from tuned_kernel import kernel

triton.runtime.driver.set_active(Mock(get_current_target=lambda: GPUTarget("cuda", 90, 32)))
kernel.run = lambda size, BLOCK, **options: launched.append(BLOCK)
launched = []

def tune(directory, fastest, pre_hook=None):
    # Return the chosen block and the number of timed ones. A new tuner knows as little as a new process.
    def measure(call, quantiles):
        call()
        return [1.0 if launched[-1] == fastest else 2.0] * 3

    os.environ["TRITON_CACHE_DIR"] = os.path.abspath(directory)
    launched.clear()
    configs = [triton.Config({"BLOCK": block}, pre_hook=pre_hook) for block in (32, 64)]
    triton.autotune(configs, key=["size"], do_bench=measure)(kernel).run(1000)
    return launched[-1], len(launched) - 1

assert tune("node", fastest=32) == (32, 2)
assert tune("node", fastest=64) == (64, 2)

os.environ["TRITON_CACHE_AUTOTUNING"] = "1"
assert tune("node", fastest=32) == (32, 2)
assert tune("node", fastest=64) == (32, 0)
assert tune("spare", fastest=64) == (64, 2)
assert tune("node", fastest=64, pre_hook=lambda arguments: None) == (64, 2)
os.environ["RANK"] = "7"
assert tune("node", fastest=64) == (32, 0)
"""


def test_triton_keeps_its_choice_only_with_its_variable_and_the_same_directory(run_on_gpus, tmp_path):
    (tmp_path / "tuned_kernel.py").write_text(KERNEL)
    run_on_gpus(SCRIPT)
