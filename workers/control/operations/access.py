"""What an operator may see and change, by access level and tenant. docs/management.md has the table.

Another tenant's record is reported as missing, so that no response confirms that it exists.
"""

from __future__ import annotations

from http import HTTPStatus

from workers.control.operators import Operator
from workers.provisioning.problems import ApiProblem


def read_domain(account: str) -> str:
    """Return the domain of a user, an alias or a tenant."""
    return account.rpartition("@")[2]


def may_see(operator: Operator, account: str) -> bool:
    """Return True if a user, an alias or a tenant is visible to the operator."""
    return operator.tenant in ("", read_domain(account))


def may_sell(operator: Operator) -> bool:
    """Return True if the operator may change what a provider sells: public numbers, trunks, limits and suspensions."""
    return operator.may_change_customers and (not operator.tenant or operator.access == "full")


def may_see_spending(operator: Operator) -> bool:
    """Return True unless the operator is a customer, to whom the amounts would show the provider's costs."""
    return not operator.tenant or may_sell(operator)


def make_not_found_error(name: str) -> ApiProblem:
    """Return the 404 for a record that does not exist, or that the operator may not see."""
    return ApiProblem(HTTPStatus.NOT_FOUND, f"{name} does not exist.")


def require_visible(operator: Operator, account: str) -> None:
    """Raise a 404 unless the operator may see a user, an alias or a tenant."""
    if not may_see(operator, account):
        raise make_not_found_error(account)


def require_all_tenants(operator: Operator) -> None:
    """Raise a 403 for an operator who is limited to a tenant."""
    if operator.tenant:
        raise ApiProblem(HTTPStatus.FORBIDDEN, f"The account {operator.name} is limited to {operator.tenant}.")


def require_customer_changes(operator: Operator) -> None:
    """Raise a 403 for a read-only operator."""
    if not operator.may_change_customers:
        raise ApiProblem(HTTPStatus.FORBIDDEN, f"The account {operator.name} is read-only.")


def require_selling(operator: Operator, subject: str) -> None:
    """Raise a 403 unless `may_sell`. `subject` names what was to be changed."""
    require_customer_changes(operator)
    if not may_sell(operator):
        raise ApiProblem(HTTPStatus.FORBIDDEN, f"Only the provider may change {subject}.")


def require_server_changes(operator: Operator) -> None:
    """Raise a 403 unless the operator may change carriers, routes, domains and trusted addresses."""
    require_customer_changes(operator)
    require_all_tenants(operator)
    if not operator.may_change_server:
        raise ApiProblem(HTTPStatus.FORBIDDEN, f"The account {operator.name} may change customers, but not the server.")
