"""The list of tenants, a tenant's page, and the changes that concern all its users."""

from __future__ import annotations

from functools import partial

from workers.control.console.pages.customers import PAGE_SIZE
from workers.control.console.rendering import build_url
from workers.control.console.schema_forms import group_settings, read_changed_settings
from workers.control.console.uploads import list_option_controls, run_import
from workers.control.console.visit import Done, Redirect, View, Visit, action, page
from workers.control.operations import imports, records, tenants
from workers.control.operations.settings import describe_settings


@page("/tenants")
def list_tenants(visit: Visit) -> View:
    """Show a page of the tenants."""
    items, cursor = tenants.list_tenants(visit.context, visit.parameter("after"), PAGE_SIZE)
    return View("tenants.html", {"tenants": items, "next": cursor})


@page("/tenants/{domain}")
def show_tenant(visit: Visit, domain: str) -> View | Redirect:
    """Show a tenant's users, groups, defaults and spending."""
    context = visit.context
    state = tenants.get_tenant_state(context, domain)
    if state.tenant["id"] != domain:
        return Redirect(build_url("tenants", state.tenant["id"]))
    variables = {
        "state": state,
        "tenant": state.tenant,
        "users": tenants.list_user_summaries(context, domain, visit.parameter("after"), PAGE_SIZE),
        "groups": group_settings(context, state.settings, "tenant"),
        "has_groups": "members" in context.resources.setting_fields,
        "import_options": list_option_controls(imports.TableOptions),
    }
    return View("tenant.html", variables)


@action("/tenants/add")
def add_tenant(visit: Visit) -> Done:
    """Add a tenant, whose domain becomes served."""
    fields = {name: visit.form[name] for name in ("name", "number")}
    domain = records.put_record(visit.context, "tenants", visit.form["id"], fields, is_create_only=True)["id"]
    notes = ("To receive the calls to its main number, give that number to a user or a group.",)
    return Done(f"{domain} is added.", build_url("tenants", domain), notes=notes if fields["number"] else ())


@action("/tenants/{domain}/edit")
def edit_tenant(visit: Visit, domain: str) -> Done:
    """Change a tenant's name and main number."""
    records.put_record(
        visit.context, "tenants", domain, {x: visit.form[x] for x in ("name", "number") if x in visit.form}
    )
    return Done("The changes are saved.")


@action("/tenants/{domain}/settings")
def save_defaults(visit: Visit, domain: str) -> Done:
    """Store the edited defaults and, if the form says so, remove the users' own values of those settings."""
    context = visit.context
    settings = describe_settings(context, tenants.read_tenant_record(context, domain)["settings"])
    if not (changes := read_changed_settings(context, settings, visit.form)):
        return Done("Nothing was changed.")
    records.put_record(context, "tenants", domain, {"settings": changes})
    if "for_all" not in visit.form:
        return Done("The defaults are saved. They apply to each user who has no value of its own.")
    count = sum(tenants.reset_user_settings(context, domain, name).changed for name in changes)
    return Done(f"The defaults are saved, and apply to all users. Own values that were removed: {count:,}.")


@action("/tenants/{domain}/suspend")
def suspend_tenant(visit: Visit, domain: str) -> Done:
    """Block all users, and end their calls if the form says so."""
    ends_calls = "end_calls" in visit.form
    records.put_record(visit.context, "tenants", domain, {"suspended": True, "end_calls": ends_calls})
    return Done(f"All users are suspended, and the current calls {'are ended' if ends_calls else 'continue'}.")


@action("/tenants/{domain}/resume")
def resume_tenant(visit: Visit, domain: str) -> Done:
    """End a tenant's suspension."""
    records.put_record(visit.context, "tenants", domain, {"suspended": False})
    return Done("The users can register and call again, unless they are suspended themselves.")


@action("/tenants/{domain}/remove")
def remove_tenant(visit: Visit, domain: str) -> Done:
    """Remove a tenant that has no users."""
    records.delete_record(visit.context, "tenants", domain)
    return Done(f"{domain} is removed.", build_url("tenants"))


@action("/tenants/{domain}/import")
def import_file(visit: Visit, domain: str) -> Done | View:
    """Preview or import a file of users, or of their further numbers."""
    has_numbers = visit.form["kind"] == "numbers"
    operation = partial(imports.import_aliases if has_numbers else imports.import_users, visit.context, domain)
    return run_import(visit, imports.TableOptions, operation, "Numbers" if has_numbers else "Users")
