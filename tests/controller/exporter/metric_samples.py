"""Parses the exporter's metrics."""

from perdure.controller.exporter.metrics import job_metrics


def samples(model):
    return {(s.name, *[*s.labels.values()][1:]): s.value for metric in job_metrics(model) for s in metric.samples}
