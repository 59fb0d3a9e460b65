"""The parts that benchmarks of several subjects share."""
