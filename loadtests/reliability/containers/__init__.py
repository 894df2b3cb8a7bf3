"""The commands of docs/containers.md on a real Docker engine and a real Kubernetes."""
