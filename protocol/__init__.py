"""Definitions that all processes share: names, faults, settings, messages and their transport.

This package makes no decisions about a job and imports nothing from the rest of perdure.
"""
