"""SIP tracing for Homer and sngrep: message selection and HEP encoding."""
