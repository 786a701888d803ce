"""The profile-guided build: `perf/compare pgo`."""
