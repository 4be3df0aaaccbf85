"""Slurm's host lists are expanded within bounds, and written so that they expand to the same names."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.protocol.host.host_lists import MAX_NAMES, BadHostList, compress, expand, is_plain_name


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("n1", "n1"),
        ("n0,n1,n0", "n0 n1"),
        ("n0 n1\nn2,", "n0 n1 n2"),
        ("n[0-1,7],x", "n0 n1 n7 x"),
        ("n[08-10]", "n08 n09 n10"),
        ("n[9-10]-ib", "n9-ib n10-ib"),
        ("r[1-2]n[0-1]", "r1n0 r1n1 r2n0 r2n1"),
        ("[2-3]", "2 3"),
    ],
)
def test_a_list_is_expanded(text, names):
    assert expand(text) == names.split()


@pytest.mark.parametrize(
    ("text", "why"),
    [
        *((text, "has no name") for text in ("", " ,")),
        *((text, "do not match") for text in ("n[0-1", "n0]", "n[[0]]", "[" * 100_000)),
        *((text, "ascending") for text in ("n[]", "n[3-1]", "n[a-b]", "n[1-]", "n[²]", f"n[{'9' * 5000}]")),
        *((text, "more than") for text in (f"n[0-{'9' * 18}]", "[0-9]" * 100, f"n[1-{MAX_NAMES}],x")),
        ("n" * 300 + "[0-60000]", "255 characters"),
    ],
    ids=lambda value: value[:20],
)
def test_a_bad_or_huge_list_is_refused(text, why):
    with pytest.raises(BadHostList, match=why) as caught:
        expand(text)
    assert len(str(caught.value)) < 400


def test_a_list_is_written_with_ranges():
    assert compress(["x", "n3", "n1", "n0", "g09", "g10", "y7"]) == "g[09-10],n[0-1,3],x,y7"
    assert compress([]) == ""
    assert not any(map(is_plain_name, ("", "a,b", "n[0]", "a b", "/etc/nodes", "-x", "n1\n", "$(x)")))


@given(st.sets(st.text("n019-", min_size=1, max_size=12).filter(is_plain_name), min_size=1))
def test_a_written_list_expands_to_the_same_names(names):
    assert set(expand(compress(names))) == names
