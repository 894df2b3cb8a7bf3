"""Translation of OpenSIPS and Kamailio script functions into Python policy code. Each module covers one topic."""
