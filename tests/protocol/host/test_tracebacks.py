"""Tracebacks that read no source file."""

import linecache

from perdure.protocol.host.tracebacks import format_without_source


def fail_twice():
    try:
        int("first")
    except ValueError as error:
        raise RuntimeError("second") from error


def test_a_traceback_names_all_frames_and_causes_without_reading_them():
    linecache.cache.pop(__file__, None)
    try:
        fail_twice()
    except RuntimeError as error:
        text = format_without_source(error)
    assert __file__ not in linecache.cache
    assert text.count(", in fail_twice\n") == 2
    assert text.index("ValueError") < text.index("RuntimeError: second")
