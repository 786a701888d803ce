"""The workloads of `distance.py`."""
