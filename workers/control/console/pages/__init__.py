"""The console's pages and actions, one module per entry of its menu. Importing this package registers them."""

from workers.control.console.pages import calls, carriers, customers, overview, records, search, tenants

__all__ = ["calls", "carriers", "customers", "overview", "records", "search", "tenants"]
