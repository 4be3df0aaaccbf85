"""How relay groups are formed, and that a member receives the same frames through a relay as directly."""

from msgspec.structs import replace

from perdure.controller.peers import Peer, Peers
from perdure.controller.relays import SETTLE_S, Relays
from perdure.protocol.messages.codec import encode_body, pack
from perdure.protocol.messages.controller_agent import Acknowledge, Directive, Phase, SlotAssignment
from perdure.protocol.names import AgentName, slot_name
from perdure.protocol.transport.relay import Relay


def joined(count: int, min_agents: int | None) -> tuple[Peers, Relays]:
    peers = Peers()
    relays = Relays(peers, min_agents)
    for number in range(count):
        peers.accept(peers.greeted(b"%d" % number, number, AgentName(f"n{number:03}"), 0.0))
    assert relays.dissolve(0.0) == []
    return peers, relays


def sizes(relays: Relays, appointed: list[Peer]) -> dict[str, int]:
    return {relay.agent: len(relays.members_of(relay)) for relay in appointed}


def test_a_small_job_has_no_relays() -> None:
    for min_agents in (101, None):
        assert joined(100, min_agents)[1].appoint(1000.0) == []


def test_grouping_is_postponed_by_a_new_agent_but_not_by_a_reconnect() -> None:
    peers, relays = joined(10, 2)
    for now in (1.0, 2.0):
        peers.accept(peers.greeted(b"new", 99, AgentName("new"), now))
        relays.dissolve(now)
        peers.drop(b"new")
        relays.dissolve(now)
    assert relays.deadline == 1.0 + SETTLE_S


def test_the_members_of_a_lost_relay_are_regrouped_and_other_groups_are_unchanged() -> None:
    peers, relays = joined(129, 100)
    assert relays.appoint(SETTLE_S / 2) == []
    appointed = relays.appoint(SETTLE_S)
    assert sizes(relays, appointed) == {"n063": 63, "n127": 63}
    lost, member = appointed[0], peers.all()[5]
    member.relay = lost
    peers.drop(lost.routing_id)
    peers.drop(b"0")
    assert len(relays.dissolve(10.0)) == 62
    assert member.relay is None
    assert sizes(relays, relays.appoint(10.0 + SETTLE_S)) == {"n128": 62}
    assert relays.deadline is None


def test_a_shared_directive_is_sent_once_and_each_member_gets_its_own_frame() -> None:
    peers, relays = joined(6, 2)
    (chosen,) = relays.appoint(SETTLE_S)
    relay, wanted = Relay("job", 4, 30.0), list[tuple[bytes, bytes]]()
    for number, member in enumerate(peers.all()[:5]):
        relay.gather(member.routing_id, pack("job", 4, member.session, 0, 0, encode_body(Acknowledge())), 0.0)
        member.reports.acked = 20 + number
        slot = slot_name(member.agent, 0)
        plan = Directive(3, Phase.RUN, (SlotAssignment(slot, 1, number),), world_size=5, group_rank=number)
        directive = {0: None, 4: replace(plan, generations={slot: 2})}.get(number, plan)
        relays.add(chosen, member, number, directive)
        body = encode_body(directive or Acknowledge())
        wanted.append((member.routing_id, pack("job", 4, member.session, number, 20 + number, body)))
    [(to, forward)] = relays.take()
    assert (to, len(forward.directives)) == (chosen, 2)
    assert list(relay.deal_out(forward)) == wanted
    assert relays.take() == []


def test_members_do_not_time_out_if_a_stuck_relay_held_their_heartbeats_when_the_controller_was_cut_off() -> None:
    peers, relays = joined(3, 2)
    (relay,) = relays.appoint(SETTLE_S)
    relay.last_received_at = 3.9
    assert peers.drop_timed_out(10.0, interval_s=1.0, timeout_s=10.0) == []
    relay.last_received_at = 9.0
    assert len(peers.drop_timed_out(10.0, interval_s=1.0, timeout_s=10.0)) == 2
