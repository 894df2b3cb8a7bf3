"""The parts of the speed comparison, `python -m loadtests.speed.side_by_side`."""
