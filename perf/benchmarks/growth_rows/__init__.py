"""The rows of `perf/compare growth`."""
