"""The rules of ARCHITECTURE.md, and how a check reports that one is broken."""

from collections.abc import Mapping
from enum import Enum

from ...exemptions import Exemption, is_exempt


class Rule(Enum):
    OWN_TRAINING = "a job resumes only its own training"
    EVIDENCE = "a checkpoint is blamed only on evidence"
    ENDS = "every failing job ends"
    PLANNED = "a planned action loses no step"
    ROLLBACK = "a rollback happens once"
    STORED = "exit code 0 means that the work is stored"
    VERIFIED = "nothing is given up before its replacement is verified"
    NOTHING_BEHIND = "the newest state reaches save before any end"
    RISK = "the stated risk covers what a fault would lose"
    NO_IDLE_GAP = "a step that save lacks is being copied"


class Violation(AssertionError):
    def __init__(self, rule: Rule, text: str) -> None:
        super().__init__(f"{rule.value}: {text}")
        self.rule = rule


def require(condition: object, rule: Rule, text: str, *, unless: Mapping[Exemption, object] | None = None) -> None:
    if not condition and not is_exempt(unless or {}):
        raise Violation(rule, text)
