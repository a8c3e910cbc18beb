"""Says what a drain must know of a workload: its replicas, its Services and its data."""
