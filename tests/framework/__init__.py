"""The test framework. The benchmarks use it too, and it imports no other test directory."""
