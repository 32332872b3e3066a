"""Collects the findings of litefs_check. They include those of the deploy, so no room below this one can."""

import os
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace

from django.core.checks import ERROR, WARNING, CheckMessage, run_checks

from litefs_django.checks.configuration import check_disabled_node, check_settings, check_unknown_keys
from litefs_django.checks.local_data_scan import local_data_warnings
from litefs_django.checks.setups import Setup, current_setup
from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.required import disabled_hint, disabled_message
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.health.deploy_commands import TEST_ALERTS, with_command
from litefs_django.health.status.results import Finding, Level
from litefs_django.litefs.install import binary
from litefs_django.management.base import find_manage_py
from litefs_django.management.windows import refuse_litefs_on_windows

# The system checks of each subject have the tag "litefs_" and its name.
SUBJECTS = ("settings", "project", "machine", "binary", "directories", "port")
# These warnings are about alerts, so their fix ends with a test.
_COMMANDS = {f"litefs_django.{code}": TEST_ALERTS for code in ("W050", "W051", "W052")}


def site_findings() -> list[Finding]:
    """Return the findings of a deploy. Nodes that it does not set up need other fixes, and so other checks."""
    has_deploy_settings = os.path.exists("litefs_settings.py")
    is_for_deploy = has_deploy_settings or current_setup() is Setup.BEFORE_DEPLOY
    # The deploy's checks need the checkout, and their isolation needs Unix.
    if not is_for_deploy or site_conf.is_enabled() or sys.platform == "win32":
        return _as_findings("site", local_data_warnings())
    from litefs_django.deploy.review.checkout import review_checkout

    review = review_checkout(find_manage_py("litefs_check --site").parent)
    findings = [Finding("error", "site", text) for text in review.refusals]
    for found in review.findings:
        findings.append(replace(_as_finding("site", found), hint="\n    ".join([found.hint, *found.lines])))
    if review.first_lines:
        findings.append(Finding("ok", "site", f"The first deploy writes these settings:{review.first_lines}"))
    return findings + [Finding("ok", "site", text) for text in review.notes]


def node_findings() -> Iterator[Finding]:
    """Yield the findings about the settings, this machine and the running cluster."""
    if not site_conf.is_enabled():
        yield from _findings_while_disabled()
        return
    refuse_litefs_on_windows()
    refused = _refusals()
    texts = [message.msg for message in refused]
    for subject in SUBJECTS:
        messages = run_checks(tags=[f"litefs_{subject}"], include_deployment_checks=True)
        messages = [message for message in messages if message.msg not in texts]
        if subject == "project":
            messages += refused
        problems = _as_findings(subject, sorted(messages, key=lambda message: str(message.id)))
        yield from problems
        if subject == "settings" and check_settings():  # all other checks need valid settings
            return
        summary = "" if problems else _summary_if_ok(subject, site_conf.read())
        if summary:
            yield Finding("ok", subject, summary)
    if sys.platform == "linux":
        from litefs_django.diagnosis.checkup import check_up
        from litefs_django.migrating.missing import check_migrations

        findings = list(check_up(site_conf.read()))
        if any((found.subject, found.level) == ("mount", "ok") for found in findings):
            findings += check_migrations()
        # Only a replica on a site's own LiteFS has this finding.
        if any((found.subject, found.level) == ("forwarding", "ok") for found in findings):
            from litefs_django.management.signed_call import check_signed_call

            findings.append(check_signed_call())
        yield from findings


def _refusals() -> list[CheckMessage]:
    """Return the errors with which litefs_run would refuse this node, although they are no errors of `check`."""
    if sys.platform != "linux" or check_settings() or is_own_litefs(site_conf.read()):
        return []
    from litefs_django.checks.starting import refusals

    return list(refusals(site_conf.read(), restores=site_conf.read().backup is not None))


def _findings_while_disabled() -> Iterator[Finding]:
    errors = _as_findings("settings", check_disabled_node())
    yield from (replace(finding, level="error") for finding in errors)
    if not errors:
        yield Finding("warning", "settings", disabled_message(), disabled_hint())
    yield from _as_findings("settings", check_unknown_keys())


def _as_findings(subject: str, messages: Iterable[CheckMessage]) -> list[Finding]:
    return [_as_finding(subject, message) for message in messages if not message.is_silenced()]


def _as_finding(subject: str, message: CheckMessage) -> Finding:
    level: Level = "ok"
    if message.level >= ERROR:
        level = "error"
    elif message.level >= WARNING:
        level = "warning"
    id = str(message.id or "")
    return Finding(level, subject, str(message.msg), with_command(str(message.hint or ""), _COMMANDS.get(id)), id)


def _summary_if_ok(subject: str, settings: LiteFSSettings) -> str:
    """Return the message for a family of checks that found no problem, "" for none."""
    cluster = settings.cluster
    if subject == "project":
        is_cluster = len(cluster.nodes) > 1 or settings.has_other_nodes
        return "no problem found with caches, sessions and uploads" if is_cluster else ""
    if is_own_litefs(settings):
        return f"this node is {cluster.this_name!r}, on your own LiteFS" if subject == "settings" else ""
    if subject == "settings":
        lease = repr(cluster.primary) if settings.has_fixed_primary else "elected by the nodes"
        return f"{pluralize(len(cluster.nodes), 'node')}, this one is {cluster.this_name!r}; the primary is {lease}"
    if cluster.this_node.is_witness and subject in ("machine", "binary"):
        return ""
    if subject == "machine":
        return "FUSE is available and this user may mount"
    if subject == "binary":
        return f"{binary.find(settings.binary)} is LiteFS {binary.VERSION}"
    if subject == "directories":
        paths = "DATA_PATH" if cluster.this_node.is_witness else "MOUNT_PATH, DATA_PATH"
        return f"{paths} and RUN_PATH can be used by user {os.geteuid()}"
    return ""


def pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
