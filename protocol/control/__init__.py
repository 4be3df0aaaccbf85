"""The requests that a user can send to a running job."""
