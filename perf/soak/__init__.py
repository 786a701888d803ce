"""The soak test: `perf/compare soak`."""
