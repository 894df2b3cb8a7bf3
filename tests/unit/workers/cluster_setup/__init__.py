"""Tests of workers/cluster_setup."""
