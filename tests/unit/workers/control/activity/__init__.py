"""Tests of workers/control/activity."""
