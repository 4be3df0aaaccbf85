"""Merging the reports of several nodes: no duplicates, errors first, and differences between nodes."""

from perdure.cli.doctor.report import Diagnosis, NodeReport, diagnose_nodes

from ...mentions import Mentions

FACTS = {"torch": "2.13.0", "Linux": "6.1"}


def report(node: int, *diagnoses: Diagnosis, ahead_s: float = 0.0, **facts: str) -> NodeReport:
    return NodeReport(f"n{node}", diagnoses, {**FACTS, **facts}, ahead_s)


def said(*reports: NodeReport) -> list[str]:
    return [
        f"{'E' if diagnosis.is_error else 'w'} {where}: {diagnosis.text}"
        for where, diagnosis in diagnose_nodes(reports)
    ]


def test_identical_healthy_nodes_give_no_diagnosis() -> None:
    assert said(report(0), report(1, ahead_s=-0.4)) == []


def test_diagnoses_are_merged_across_nodes_with_errors_first() -> None:
    slow, broken = Diagnosis("slow", is_error=False), Diagnosis("broken")
    reports = [report(node, slow, *([broken] if node % 2 else [])) for node in range(12)]
    assert said(*reports) == ["E n1, n3, n5, n7 and 2 others: broken", "w n0, n1, n2, n3 and 8 others: slow"]
    assert said(report(0, broken)) == ["E n0: broken"]


def test_versions_must_agree_and_other_facts_should() -> None:
    assert said(report(0), report(1, torch="2.12.1", NCCL_DEBUG="INFO"), report(2)) == [
        Mentions("E", "torch", "2.13.0 on n0 and n2", "2.12.1 on n1"),
        Mentions("w", "NCCL_DEBUG", "not set on n0 and n2", "INFO on n1"),
    ]


def test_clock_skew_names_the_worst_node() -> None:
    (line,) = said(report(0), report(1, ahead_s=1.5), report(2, ahead_s=-61.0))
    assert line.startswith("w nodes differ: clocks are off on n1 and n2, by -61.0 s on n2")
