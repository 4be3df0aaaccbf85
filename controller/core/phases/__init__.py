"""The rules of each phase of a job, and the requests that start a planned round. They use `policies`."""
