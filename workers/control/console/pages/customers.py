"""The list of customers, a customer's page, and what staff can change there."""

from __future__ import annotations

import secrets
import string
from typing import Any, Final

from workers.control.console.rendering import build_url
from workers.control.console.schema_forms import group_settings, read_changed_settings
from workers.control.console.visit import Done, Form, Redirect, View, Visit, action, page
from workers.control.operations import access, records
from workers.control.operations.events import without_repeated_remedies
from workers.control.operations.history import list_changes, list_user_history
from workers.control.operations.settings import describe_settings
from workers.control.operations.spending import reset_spending
from workers.control.operations.tenants import list_tenants, list_user_summaries, read_tenant_record
from workers.control.operations.users import get_user_state, remove_user

PAGE_SIZE: Final = 50
RECENT_ITEMS: Final = 8
_MAX_SUGGESTED_TENANTS: Final = 200
_PASSWORD_LENGTH: Final = 20
# Staff may have to spell a password on the phone.
_PASSWORD_ALPHABET: Final = "".join(sorted({*string.ascii_lowercase, *string.digits} - {*"01ilo"}))


@page("/customers")
def list_customers(visit: Visit) -> View:
    """Show a page of all users."""
    context = visit.context
    variables = {
        "users": list_user_summaries(context, "", visit.parameter("after"), PAGE_SIZE),
        "tenants": list_tenants(context, "", _MAX_SUGGESTED_TENANTS)[0],
        "default_domain": context.operator.tenant or next(iter(context.config.node.domains), ""),
    }
    return View("customers.html", variables)


@page("/customers/{user}")
def show_customer(visit: Visit, user: str) -> View | Redirect:
    """Show what happens to a call to a user, and all that decides it."""
    context = visit.context
    state = get_user_state(context, user)
    if state.user["id"] != user:
        return Redirect(build_url("customers", state.user["id"]))
    variables = {
        "state": state,
        "user": state.user,
        "groups": group_settings(context, state.settings, "user"),
        "events": without_repeated_remedies(list_user_history(context, user, "", RECENT_ITEMS).items),
        "changes": list_changes(context, user, limit=RECENT_ITEMS).items,
    }
    return View("customer.html", variables)


@action("/customers/add")
def add_customer(visit: Visit) -> Done:
    """Add a user, or a ring group, which has members and no password."""
    form, password = visit.form, ""
    fields: dict[str, Any] = {"display_name": form["display_name"], "number": form["number"]}
    if "settings.members" in form:
        members = form.read_words("settings.members")
        fields |= {"no_password": True, "settings": {"members": members, "hunt": "settings.hunt" in form or None}}
    else:
        password = _choose_password(form)
        fields |= {"password": password, "pbx": "pbx" in form}
    name = form["id"] if "@" in form["id"] else f"{form['id']}@{form['domain']}"
    user = records.put_record(visit.context, "users", name, fields, is_create_only=True)
    return Done(f"{user['id']} is added.", build_url("customers", user["id"]), "" if form["password"] else password)


@action("/customers/{user}/edit")
def edit_customer(visit: Visit, user: str) -> Done:
    """Change a user's display name and, if the form has them, the fields of a trunk."""
    form = visit.form
    fields: dict[str, Any] = {"display_name": form["display_name"]}
    if "addresses" in form:
        fields |= {"pbx": "pbx" in form, **{name: form.read_words(name) for name in ("addresses", "contacts")}}
    _change(visit, user, **fields)
    return Done("The changes are saved.")


@action("/customers/{user}/settings")
def save_settings(visit: Visit, user: str) -> Done:
    """Store the settings that were edited."""
    record = records.read_record(visit.context, "users", user)
    tenant = read_tenant_record(visit.context, record["domain"])
    settings = describe_settings(visit.context, tenant["settings"], record["settings"])
    if not (changes := read_changed_settings(visit.context, settings, visit.form)):
        return Done("Nothing was changed.")
    _change(visit, user, settings=changes)
    return Done("The settings are saved, and apply to the next call.")


@action("/customers/{user}/password")
def set_password(visit: Visit, user: str) -> Done:
    """Replace the password by the typed one, or by a random one."""
    password = _choose_password(visit.form)
    record = _change(visit, user, password=password, end_calls="end_calls" in visit.form)
    forwards = [name for name, value in record["settings"].items() if value and name.startswith(("forward", "mobile"))]
    notes = (
        ("If the password was stolen, check the forwards below: whoever had it could set them.",) if forwards else ()
    )
    message = "The new password is set. Each phone needs it to register again."
    return Done(message, password="" if visit.form["password"] else password, notes=notes)


@action("/customers/{user}/suspend")
def suspend_customer(visit: Visit, user: str) -> Done:
    """Block a user, and end the calls if the form says so."""
    ends_calls = "end_calls" in visit.form
    _change(visit, user, suspended=True, end_calls=ends_calls)
    return Done(f"The customer is suspended, and the current calls {'are ended' if ends_calls else 'continue'}.")


@action("/customers/{user}/resume")
def resume_customer(visit: Visit, user: str) -> Done:
    """End a suspension."""
    if _change(visit, user, suspended=False)["tenant_suspended"]:
        return Done("The customer is resumed, but stays blocked while the tenant is suspended.")
    return Done("The customer can call again, and receives calls once a phone has registered.")


@action("/customers/{user}/remove")
def remove_customer(visit: Visit, user: str) -> Done:
    """Remove a user, and erase the history if the form says so."""
    erases = "erase" in visit.form
    remains = remove_user(visit.context, user, erases)
    message = f"{user} is removed{', and the history is erased' if erases else ''}."
    return Done(message, build_url("tenants", access.read_domain(user)), notes=tuple(remains))


@action("/customers/{user}/numbers")
def add_number(visit: Visit, user: str) -> Done:
    """Give a user a further number or extension."""
    name = f"{visit.form['id']}@{access.read_domain(user)}"
    alias = records.put_record(visit.context, "aliases", name, {"user": user})
    number = alias["id"].rpartition("@")[0]
    numbers = f"all numbers that begin with {number[:-1]}" if number.endswith("*") else number
    return Done(f"Calls to {numbers} now reach this customer.")


@action("/customers/{user}/numbers/remove")
def remove_number(visit: Visit, user: str) -> Done:
    """Take a number from a user, unless it has moved to another since the page was shown."""
    alias = records.read_record(visit.context, "aliases", visit.form["alias"])
    if alias["user"] != user:
        raise access.make_not_found_error(f"The number {alias['id']} of {user}")
    records.delete_record(visit.context, "aliases", alias["id"])
    return Done(f"The number {alias['id'].rpartition('@')[0]} is removed.")


@action("/customers/{user}/numbers/present")
def present_number(visit: Visit, user: str) -> Done:
    """Choose the number that a user's calls show."""
    return Done(f"Calls now show the number {_change(visit, user, number=visit.form['number'])['number']}.")


@action("/spending/{account}/reset")
def renew_cap(visit: Visit, account: str) -> Done:
    """Give a user or a tenant its whole spending cap again."""
    reset_spending(visit.context, account)
    return Done("The spending starts again from zero, and the alert is dismissed.")


def _change(visit: Visit, user: str, **fields: Any) -> dict[str, Any]:
    """Change a user who must exist. A PUT with a password would bring a removed one back."""
    records.read_record(visit.context, "users", user)
    return records.put_record(visit.context, "users", user, fields)


def _choose_password(form: Form) -> str:
    if form["password"]:
        return form.read_exactly("password")
    return "".join(secrets.choice(_PASSWORD_ALPHABET) for _ in range(_PASSWORD_LENGTH))
