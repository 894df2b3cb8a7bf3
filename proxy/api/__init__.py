"""The classes that a policy works with, built on the core and the features."""
