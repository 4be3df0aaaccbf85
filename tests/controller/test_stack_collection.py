"""Grouping the stacks of a large job, with simulated agents that run the agent's own grouping."""

import msgspec
import pytest

from perdure.controller import stack_collection
from perdure.controller.core.state.roster import Roster
from perdure.controller.stack_collection import DIGESTS_S, GROUPS_SHOWN, STACKS_S, StackCollection
from perdure.controller.views.stacks import stack_lines
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.codec import decode_from_controller, encode_body
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, Done, Hello, SlotPhase, SlotState
from perdure.protocol.reports.stacks import Call, StackReport, bounded
from perdure.worker_runtime.agent.stack_samples import reply_to, sample_of, stack_of


def stack(function, line=1):
    return stack_of(bounded([[Call("/code/train.py", line, function)]]), all_threads=False)


USUAL = stack("train")


def roster_of(nodes, name=lambda number: f"n{number:04}"):
    roster = Roster()
    for number in range(nodes):
        node = name(number)
        agent, _ = roster.admit(Hello(PROTOCOL_VERSION, node, node, node, "", 0, 0, ProcessId("", number, 1), 0, ()))
        for index in range(8):
            roster.add(agent, SlotState(f"{node}/{index}", index, 1, SlotPhase.RUNNING)).rank = number * 8 + index
    return roster


def collect(roster, dump_of, is_lost=lambda agent, request, now: False):
    """Return the report as the command gets it, the seconds that it took, and the number of stacks that were sent."""
    collection, now, sent = StackCollection("name", roster, 0.0, all_threads=False), 0.0, 0
    while not collection.is_done:
        now = collection.due
        for agent, request in collection.requests(now):
            if not is_lost(agent, request, now):
                dumps = {slot: dump_of(record.rank) for slot, record in roster.agents[agent].slots.items()}
                reply = reply_to(request, sample_of("name", {slot: each for slot, each in dumps.items() if each}))
                sent += len(reply.stacks)
                for _ in range(2):  # a resent request is answered twice
                    collection.receive(agent, reply, now)
    done = decode_from_controller(encode_body(Done(msgspec.json.encode(collection.report()).decode())))
    return msgspec.json.decode(done.text, type=StackReport), now, sent


def lines(report):
    return list(stack_lines(report, all_frames=False))


def test_the_odd_rank_among_10000_comes_first_and_each_stack_is_sent_once():
    report, took_s, sent = collect(roster_of(1250), lambda rank: (stack("fetch", 88) if rank == 4711 else USUAL, ""))
    assert (took_s, sent) == (0.0, 2)
    assert lines(report) == [
        "rank 4711 on n0588",
        "  main thread, most recent call first:",
        '    File "/code/train.py", line 88 in fetch',
        "",
        "ranks 0-4710, 4712-9999 on n[0000-1249]",
        "  main thread, most recent call first:",
        '    File "/code/train.py", line 1 in train',
        "",
        "10000 processes in 2 groups",
        "      1  rank 4711 on n0588: at /code/train.py:88, in fetch",
        "   9999  ranks 0-4710, 4712-9999 on n[0000-1249]: at /code/train.py:1, in train",
    ]


def test_among_different_stacks_the_largest_group_and_the_trouble_are_shown_and_the_rest_is_counted():
    def dump_of(rank):
        return (None, "is stopped") if 9000 <= rank < 9004 else (USUAL if rank % 2 else stack("step", rank), "")

    report, _, sent = collect(roster_of(1250), dump_of)
    assert [group.count for group in report.groups] == [*[1] * (GROUPS_SHOWN - 2), 4, 4998]
    assert sent == GROUPS_SHOWN - 1
    assert (report.group_count, report.left_out.count) == (5000, 4984)
    assert lines(report)[-1].endswith("and 4976 more on n[0003-1249]: in 4984 more groups, left out")
    assert len("\n".join(lines(report))) < 4000


def test_the_largest_possible_report_fits_into_a_message_and_has_no_control_codes():
    calls = [Call('\x1b[2J\n"\\é\udc80' * 20, 1, "\x9b\u202e" * 40)] * 50
    stacks = [stack_of(bounded([[Call("a", n, "b"), *calls]] * 4), all_threads=True) for n in range(GROUPS_SHOWN + 2)]
    roster = roster_of(50, lambda number: f"{number}\x1b{'x' * 200}")
    report, _, _ = collect(roster, lambda rank: (stacks[rank % len(stacks)], ""))
    assert len(report.groups) == GROUPS_SHOWN
    text = "".join(lines(report))
    assert text.isprintable()
    assert all(each in text for each in ("frames left out]", "[further threads left out]", "nodes)"))


def test_ranks_without_a_stack_are_named_with_the_reason_at_the_deadline():
    roster = roster_of(5)
    roster.set_lost(roster.agents["n0001"], lost=True)
    roster.detach(roster.agents["n0002"])
    roster.agents["n0004"].slots["n0004/7"].rank = None
    report, took_s, _ = collect(
        roster, lambda rank: None if rank == 0 else (USUAL, ""), lambda agent, *_: agent in ("n0002", "n0003")
    )
    assert took_s == DIGESTS_S
    assert lines(report)[-7:] == [
        "40 processes in 6 groups; no stack from ranks 0, 8-31 on n[0000-0003]",
        "   1  rank 0 on n0000: has no process",
        "   8  ranks 8-15 on n0001: its agent was declared lost",
        "   8  ranks 16-23 on n0002: its agent is disconnected",
        "   8  ranks 24-31 on n0003: its agent did not reply within 8 s",
        "  14  ranks 1-7, 32-38 on n[0000,0004]: at /code/train.py:1, in train",
        "   1  n0004/7 (no rank) on n0004: at /code/train.py:1, in train",
    ]


@pytest.mark.parametrize("dead", ["n0000", "n0001"])
def test_lost_messages_are_repeated_and_a_stack_comes_from_any_agent_that_has_it(dead):
    report, took_s, _ = collect(
        roster_of(2),
        lambda rank: (stack("fetch") if rank == int(dead[1:]) * 8 else USUAL, ""),
        lambda agent, request, now: now < 1 or (agent == dead and bool(request.wanted)),
    )
    assert took_s == 1 + STACKS_S
    assert [(each.trouble, each.threads) for each in report.groups] == [
        (stack_collection.NOT_FETCHED, ()),
        ("", USUAL.threads),
    ]
    assert report.without_stack.nodes == dead
