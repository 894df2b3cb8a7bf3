"""What the converter knows about each function and setting of Kamailio and OpenSIPS."""
