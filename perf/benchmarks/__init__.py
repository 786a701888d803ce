"""The benchmarks that `perf/compare NAME` runs."""
