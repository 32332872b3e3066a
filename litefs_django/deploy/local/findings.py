"""The deploy's findings, as litefs_local prints them."""

from __future__ import annotations

import os
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.review.checkout import CheckoutReview


def place_for_options(directory: Path) -> str:
    """Return the file in which the site sets LITEFS_DEPLOY, for a hint."""
    return layout.SETTINGS_FILE if os.path.exists(directory / layout.SETTINGS_FILE) else "your settings"


def summarize(review: CheckoutReview) -> str:
    """Return a paragraph with the errors and the warnings, or ""."""
    errors = [*review.refusals, *(finding for finding in review.findings if finding.is_error)]
    warnings = [finding for finding in review.findings if not finding.is_error]
    lines = [*(f"Error: {error}" for error in errors), *(f"Warning: {warning}" for warning in warnings)]
    return "\n".join(["\nA deploy of this site would report:", *lines, *review.notes] if lines else review.notes)
