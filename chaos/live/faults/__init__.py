"""The faults that can be injected into real processes. The module `catalogue` lists them all."""
