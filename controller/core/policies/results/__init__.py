"""Responds to results that may be wrong: rejected steps, differing replicas and inexact resumes."""
