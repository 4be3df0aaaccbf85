"""A job with --framework whose script turns out to run without the adapter."""

from perdure.controller.core.state.events import Attached

from ...harness import RANK, CoreHarness


def test_a_warning_names_the_option_and_the_fix():
    core = CoreHarness((2,), RANK)
    core.do(Attached(core.hello("n0", port=7000, framework="megatron")))
    core.report("n0/0", port=7000)
    warning = core.logged("program")[-1]
    assert "--framework megatron has no effect" in warning
    assert "python -m perdure.integrations.attach megatron SCRIPT" in warning
