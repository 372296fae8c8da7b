"""Re-exports the pytest plugin `quorate.testing_chaos`, for backward compatibility."""

from quorate.testing_chaos import (
    pytest_configure,
    pytest_generate_tests,
    pytest_pyfunc_call,
    quorate_memory_cluster,
    quorate_own_cluster,
    quorate_simulation,
)

__all__ = [
    "pytest_configure",
    "pytest_generate_tests",
    "pytest_pyfunc_call",
    "quorate_memory_cluster",
    "quorate_own_cluster",
    "quorate_simulation",
]
