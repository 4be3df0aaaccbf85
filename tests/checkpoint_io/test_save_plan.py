"""Every way to plan a checkpoint, as a table."""

import pytest

from perdure.checkpoint_io.save_plan import CopyMode, SaveFacts, SavePlan, SaveReason, WhenBusy, is_periodic, plan_save
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.protocol.checkpoints import Tier

LOCAL = (Tier.LOCAL,)
DURABLE = (Tier.DURABLE,)
BOTH = (Tier.LOCAL, Tier.DURABLE)
LOCAL_STEP = {"due": LOCAL, "is_dispensable": True}
"""A step that is due only by the local interval."""
PRECAUTION = {"is_precaution": True, "is_dispensable": True}

# Each row: the facts, the settings that differ from those in `planned`, and the reason, tiers, copy mode and WhenBusy.
TABLE = {
    "save_interval": ({"due": BOTH}, {}, "interval", BOTH, "blocking", "skip"),
    "milestone": ({"due": DURABLE, "is_milestone": True}, {}, "interval", BOTH, "blocking", "wait"),
    "one tier": ({"due": DURABLE}, {"local": None}, "interval", DURABLE, "blocking", "skip"),
    "automatic save_interval": ({"due": DURABLE, "is_dispensable": True}, {}, "interval", BOTH, "overlapped", "skip"),
    "local interval": (LOCAL_STEP, {}, "interval", LOCAL, "overlapped", "skip"),
    "no durable tier": ({"due": LOCAL}, {"save": None}, "interval", LOCAL, "blocking", "skip"),
    "synchronous": (LOCAL_STEP, {"async_save": False}, "interval", LOCAL, "blocking", "skip"),
    "on_busy=wait": (LOCAL_STEP, {"on_busy": "wait"}, "interval", LOCAL, "blocking", "wait"),
    "own schedule": ({}, {"save_interval": None}, "interval", BOTH, "blocking", "skip"),
    "not due": ({}, {}, "unscheduled", BOTH, "blocking", "skip"),
    "spill": (LOCAL_STEP | {"is_local_full": True}, {}, "interval", BOTH, "overlapped", "skip"),
    "automatic local": (LOCAL_STEP, {"non_persistent_save_interval": "auto"}, "interval", LOCAL, "overlapped", "skip"),
    "automatic local with on_busy=wait": (
        LOCAL_STEP,
        {"non_persistent_save_interval": "auto", "on_busy": "wait"},
        *("interval", LOCAL, "overlapped", "wait"),
    ),
    "durable behind automatic local": (
        {"due": DURABLE},
        {"non_persistent_save_interval": "auto"},
        *("interval", BOTH, "blocking", "wait_for_local"),
    ),
    "last": (LOCAL_STEP | {"is_last": True}, {}, "last", BOTH, "blocking", "supersede"),
    "last at a stop": ({"is_last": True, "is_stopping": True}, {}, "last", BOTH, "blocking", "supersede"),
    "last without durable tier": ({"is_last": True}, {"save": None}, "last", LOCAL, "blocking", "supersede"),
    "stop": (LOCAL_STEP | {"is_stopping": True}, {}, "stop", BOTH, "blocking", "supersede"),
    "requested": (
        LOCAL_STEP | {"required": SaveReason.REQUESTED},
        {"on_busy": "wait"},
        "requested",
        BOTH,
        "blocking",
        "supersede",
    ),
    "drop-in": (
        {"has_own_directory": True},
        {"local": None, "save": None, "save_interval": None, "on_busy": "wait"},
        *("drop_in", DURABLE, "blocking", "wait"),
    ),
    "own directory in a job": (LOCAL_STEP | {"has_own_directory": True}, {}, "drop_in", BOTH, "blocking", "skip"),
    "precaution": (PRECAUTION, {"on_busy": "wait"}, "precaution", BOTH, "overlapped", "skip"),
    "local precaution": (PRECAUTION | LOCAL_STEP, {"on_busy": "wait"}, "precaution", BOTH, "blocking", "wait"),
    "precaution at a stop": (PRECAUTION | {"is_stopping": True}, {}, "stop", BOTH, "blocking", "supersede"),
    "standby": ({"is_standby": True}, {"on_busy": "wait"}, "standby", BOTH, "overlapped", "skip"),
}


def planned(facts, settings=None):
    usual = {"local": "/local", "save": "/durable", "save_interval": 100, "non_persistent_save_interval": 10}
    return plan_save(SaveFacts(settings=CheckpointSettings("n0", **usual | (settings or {})), **facts))


@pytest.mark.parametrize(("facts", "settings", "reason", "tiers", "copy", "when_busy"), TABLE.values(), ids=TABLE)
def test_the_plan(facts, settings, reason, tiers, copy, when_busy):
    is_spill = "is_local_full" in facts
    assert planned(facts, settings) == SavePlan(
        SaveReason(reason), tiers, CopyMode(copy), WhenBusy(when_busy), is_spill
    )


def test_the_table_has_every_reason_but_that_which_the_controller_plans():
    assert set(SaveReason) - {SaveReason(row[2]) for row in TABLE.values()} == {SaveReason.RESCUE}


def test_a_full_local_tier_matters_only_if_no_other_is_due():
    assert not planned({"due": BOTH, "is_local_full": True}).is_spill
    assert planned({"due": LOCAL, "is_local_full": True, "is_last": True}).is_spill


def test_a_streamed_checkpoint_is_never_replaced():
    plan = planned(LOCAL_STEP)
    streamed = plan.streamed()
    assert is_periodic(plan.reason, plan.when_busy)
    assert not is_periodic(streamed.reason, streamed.when_busy)
    assert (streamed.copy, streamed.tiers) == (CopyMode.STREAMED, LOCAL)


def test_a_second_attempt_writes_only_the_slowest_tier():
    assert planned({"is_last": True}).repeated().tiers == DURABLE
