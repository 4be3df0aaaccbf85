"""Detection of silent data corruption: checks a step's results, and reruns the step if one is rejected.

Most of these modules import torch, so `validation.py` loads them only if the trainer validates results.
"""
