"""A pause of the garbage collector leaves it as the script has set it."""

import gc
import os

import pytest

from perdure.checkpoint_io.state.garbage import collection_paused


def test_pauses_nest_and_end_with_an_interrupt():
    @collection_paused()
    def interrupted():
        with collection_paused():
            pass
        assert not gc.isenabled()
        raise KeyboardInterrupt

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            interrupted()
        assert gc.isenabled()


def test_pauses_of_two_threads_may_end_in_the_order_in_which_they_began():
    pauses = [collection_paused(), collection_paused()]
    for pause in pauses:
        pause.__enter__()
    for pause in pauses:
        pause.__exit__(None, None, None)
    assert gc.isenabled()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_scripts_choice_holds_after_a_pause_and_in_a_child_that_was_forked_in_it(request, is_enabled):
    request.addfinalizer(gc.enable)
    if not is_enabled:
        gc.disable()
    with collection_paused():
        child = os.fork()
        if not child:
            os._exit(gc.isenabled())
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == is_enabled
    assert gc.isenabled() == is_enabled
