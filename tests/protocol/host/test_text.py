"""Formatting of numbers and text for messages."""

import signal

from hypothesis import given
from hypothesis import strategies as st

from perdure.protocol.host.text import clean, clip, counted, shortened, signal_name, size, spans


def test_counted_pluralizes_the_noun() -> None:
    assert [counted(number, "rank") for number in (0, 1, 2)] == ["0 ranks", "1 rank", "2 ranks"]


def test_sizes_have_decimal_units() -> None:
    assert [size(nbytes) for nbytes in (999, 20480, 3 << 30)] == ["999 bytes", "20.5 kB", "3.2 GB"]


def test_spans_groups_consecutive_numbers() -> None:
    assert spans([]) == []
    assert spans([0, 1, 2, 7, 9, 10]) == [(0, 2), (7, 7), (9, 10)]


def test_signals_with_and_without_a_name() -> None:
    assert signal_name(signal.SIGKILL) == "SIGKILL"
    assert signal_name(40) == "signal 40"


@given(st.text(st.characters()))
def test_clean_text_can_be_encoded_and_leaves_good_text_alone(text: str) -> None:
    cleaned = clean(text)
    cleaned.encode()
    if not any(0xD800 <= ord(character) <= 0xDFFF for character in text):
        assert cleaned == text


def test_long_texts_keep_both_ends() -> None:
    assert clip("x" * 100, 100) == "x" * 100
    cut = clip("head" + "x" * 1000 + "tail", 100)
    assert len(cut) == 100
    assert cut.startswith("head")
    assert cut.endswith("tail")
    assert "[908 characters cut]" in cut


def test_shortening_never_splits_a_number() -> None:
    cuts = {shortened("step 100 of 1,024.5 steps", limit) for limit in range(8, 24)}
    assert cuts == {"step...", "step 100...", "step 100 o...", "step 100 of...", "step 100 of 1,024.5..."}


def test_shortened_returns_one_line_within_the_column_limit() -> None:
    assert shortened("a line\n", 6) == "a line"
    assert shortened("a line\nand more", 9) == "a line..."
    assert shortened("a longer line", 9) == "a long..."
    assert shortened("\u6f22" * 5, 9) == "\u6f22" * 3 + "..."
