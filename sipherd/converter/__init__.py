"""`sipherd convert`: translates an OpenSIPS or Kamailio script into a policy and settings.

The script is read and preprocessed (includes, #!define, m4), then parsed with one grammar for all
versions of both servers. Each route block becomes a Python function; the translation is repeated
until the facts known about all routes stop changing. A table, which the manual also prints, maps
their functions and variables to sipherd's.

Listeners, modparam lines and gateway lists become settings. The report, convert.txt, accounts for
every line of the script.

The server imports nothing from this package.
"""
