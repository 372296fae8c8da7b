"""Operating system facilities for the CLI, the local cluster's supervisor and chaos tests: processes, signals and
ports."""
