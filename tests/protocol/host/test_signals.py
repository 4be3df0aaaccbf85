"""Which signals request termination."""

import signal

from perdure.protocol.host.signals import ENDING, ending_signals


def test_sighup_is_not_a_termination_signal_under_nohup() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        assert ending_signals() == [*ENDING, signal.SIGQUIT]
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        assert ending_signals() == [signal.SIGINT, signal.SIGTERM, signal.SIGQUIT]
    finally:
        signal.signal(signal.SIGHUP, before)
