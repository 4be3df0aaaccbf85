"""The data that describes a job. These modules do not import the phases or policies that act on it."""
