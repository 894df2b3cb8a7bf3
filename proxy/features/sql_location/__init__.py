"""Location modes that depend on an SQL database: write-through, which delays the 200 to a REGISTER,
and sql-only, which fetches bindings for each request.
"""
