"""The deploy's findings, as litefs_local prints them."""

from __future__ import annotations

from litefs_django.deploy.review.checkout import CheckoutReview


def summarize(review: CheckoutReview) -> str:
    """Return a paragraph with the errors and the warnings, or ""."""
    errors = [*review.refusals, *(finding for finding in review.findings if finding.is_error)]
    warnings = [finding for finding in review.findings if not finding.is_error]
    lines = [*(f"Error: {error}" for error in errors), *(f"Warning: {warning}" for warning in warnings)]
    return "\n".join(["\nA deploy of this site would report:", *lines, *review.notes] if lines else review.notes)
