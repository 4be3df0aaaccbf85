"""Applies what an operator, the script or a fault injection plan asks of the job."""
