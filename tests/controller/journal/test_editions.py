"""An attempt keeps the edition of the previous one only if it is a requeue."""

import io

import pytest

from perdure.controller.core.state.events import Attached
from perdure.controller.journal.counts import encode_counts, past_of
from perdure.controller.journal.journal import Journal
from perdure.controller.journal.run_directory import RunDirectory, attempt_number
from perdure.controller.log.logbook import Logbook
from perdure.protocol.control.operator_request import Action
from perdure.protocol.reports.kept_code import Launch

from ...mentions import Mentions
from ..core.harness import CoreHarness
from ..core.harness_with_operator import OperatedHarness
from ..core.phases.test_reloading import finish_step, reloaded


def next_attempt(path, first, code, **hello):
    """End the attempt `first` with `code`, or kill it. Return the next one."""
    run = RunDirectory(path)
    Journal.open(run.journal, "llama", 1).close()
    run.counts.write_bytes(encode_counts(first.state))
    if code is not None:
        run.write_exit_status(code, "the end")
    attempt_number(run, {"SLURM_RESTART_COUNT": "1"}.get)
    logbook = Logbook(path, "llama", "host", io.StringIO())
    second = CoreHarness((2,), past=past_of(run, logbook), wall=5000.0)
    logbook.close()
    second.do(Attached(second.hello("n0", **hello)))
    return second


def keeps_edition(path, first, code, **hello):
    return next_attempt(path, first, code, **hello).order("n0").code_orders.edition == first.state.editions.id


@pytest.mark.parametrize(
    ("code", "is_kept"), [(75, True), (143, True), (None, True), (0, False), (1, False), (97, False), (130, False)]
)
def test_the_end_of_an_attempt_decides(tmp_path, code, is_kept):
    assert keeps_edition(tmp_path, OperatedHarness().open(), code) is is_kept


def test_another_command_takes_the_present_files(tmp_path):
    assert not keeps_edition(tmp_path, OperatedHarness().open(), 75, launch=Launch("another"))


@pytest.mark.parametrize("code", [75, 143])
def test_the_attempt_after_an_operators_stop_takes_the_present_files(tmp_path, code):
    first = OperatedHarness().open()
    first.ask(Action.STOP, code=code)
    assert not keeps_edition(tmp_path, first, code)


def test_a_restart_keeps_the_edition_and_a_reload_begins_one_that_a_requeue_keeps(tmp_path):
    core = OperatedHarness().open()
    launched = core.order("n0").code_orders.edition
    core.restart()
    assert core.order("n0").code_orders.edition == launched
    finish_step(reloaded(core))
    assert core.order("n0").code_orders.edition > launched
    assert keeps_edition(tmp_path, core, 75)


def test_a_requeue_gets_no_edition_that_has_yet_to_finish_a_step(tmp_path):
    core = OperatedHarness().open()
    launched = core.order("n0").code_orders.edition
    reloaded(core, arguments=("lr=1",))
    orders = next_attempt(tmp_path, core, None).order("n0").code_orders
    assert (orders.edition, orders.arguments) == (launched, ())


@pytest.mark.parametrize(
    ("is_stopped", "code", "digest", "is_kept"),
    [
        (False, 75, "", True),
        (False, None, "", True),
        (True, 75, "", True),
        (True, 143, "", False),
        (False, 75, "x", False),
    ],
)
def test_a_requeue_keeps_the_appended_arguments_and_a_launch_names_them(tmp_path, is_stopped, code, digest, is_kept):
    arguments = ("lr=1e-4", "--token", "secret")
    core = reloaded(OperatedHarness().open(), arguments=arguments)
    finish_step(core)
    if is_stopped:
        core.ask(Action.STOP, code=code)
    second = next_attempt(tmp_path, core, code, launch=Launch(digest))
    assert second.order("n0").code_orders.arguments == (arguments if is_kept else ())
    assert second.logged("kept_code") == [Mentions("keeps" if is_kept else "without", "lr=1e-4 --token ...")]
