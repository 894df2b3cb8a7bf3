"""Rejections for which the policy or a feature names the cause (proxy/limits/causes.py)."""

from __future__ import annotations

from proxy.core.proxy_request import ProxyRequest


def reply_with_cause(
    request: ProxyRequest, status: int, reason: str, headers: bytes, body: bytes | str, source: bytes, cause: bytes
) -> None:
    """Send a failure response, whose CDR and history event get this `refused_by` and `cause`."""
    before = request.rejected_by, request.failure_cause
    request.rejected_by, request.failure_cause = source, cause
    try:
        request.reply(status, reason, headers, body)
    finally:
        if not request.final_status:  # only a forward has failed, and the call goes on
            request.rejected_by, request.failure_cause = before
