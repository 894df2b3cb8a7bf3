"""What an account has spent against its cap."""

from __future__ import annotations

from decimal import Decimal
from typing import Final

from proxy.dialog.billing.rate import MICROS_PER_UNIT, format_amount
from workers.control.operations import access
from workers.control.operations.context import OperationContext
from workers.control.operations.parameters import Account
from workers.control.operations.results import Result
from workers.control.operators import Operator

_MICROS_PER_CENT: Final = MICROS_PER_UNIT // 100


class Spending(Result):
    """The amounts, as decimals in the currency unit, for the 12 to 24 hours that a daily cap covers."""

    spent: str
    """With what the current calls have reserved."""
    cap: str | None
    alert: str = ""

    @property
    def is_capped(self) -> bool:
        """True if nothing is left of the cap."""
        return self.cap is not None and Decimal(self.spent) >= Decimal(self.cap)

    def list_notes(self, operator: Operator) -> list[str]:
        """Return a sentence about an alert or a cap that is used up, if there is either."""
        if self.alert and access.may_see_spending(operator):
            return [f"Possible fraud: {self.alert}."]
        return ["The spending cap is used up, so calls and forwards that cost money are rejected."] * self.is_capped


def read_spending(context: OperationContext, account: str, cap_cents: object) -> Spending | None:
    """Return an account's spending, or None if the server counts none. `cap_cents` is the setting's value, if any."""
    if not (result := context.show("spending_show", account)):
        return None
    cap = format_amount(cap_cents * _MICROS_PER_CENT) if isinstance(cap_cents, int) else None
    return Spending(spent=result["spent"], cap=cap, alert=result.get("alert", ""))


def reset_spending(context: OperationContext, account: Account) -> None:
    """Give a user or a tenant its whole spending cap again, and dismiss its alert."""
    access.require_visible(context.operator, account)
    access.require_selling(context.operator, "the spending")
    context.run("spending_reset", account=account)
