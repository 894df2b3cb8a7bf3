"""Tests of sipherd/cluster_setup."""
