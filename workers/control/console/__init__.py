"""The console: the pages in which staff look after customers, calls and carriers; see docs/console.md.

`workers/control/web` authenticates a request. In a fork, `Console` then finds its page or action (`pages`), which calls
the functions of `workers/control/operations` and names a template.
"""

from workers.control.console.dispatch import Console, preload
from workers.control.console.rendering import STATIC_FILES, render_error_page, render_login_page

__all__ = ["STATIC_FILES", "Console", "preload", "render_error_page", "render_login_page"]
