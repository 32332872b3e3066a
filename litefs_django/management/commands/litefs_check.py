"""`manage.py litefs_check`: check the settings, this machine and the running cluster."""

import json
import sys
from collections import Counter
from dataclasses import asdict
from textwrap import indent

from django.core.management.base import CommandParser

from litefs_django.health.status.results import Finding
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.findings import node_findings, pluralize, site_findings


class Command(LiteFSCommand):
    help = (
        "Runs the system checks of `check --deploy --tag litefs`, and checks the running node and its cluster. "
        "Exits with 1 if there is an error."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--format", choices=["text", "json"], default="text", help="json prints one object.")
        parser.add_argument(
            "--site",
            action="store_true",
            help="Only check the site, as a deploy does. This also works before the site has LITEFS.",
        )

    def handle(self, *, format: str, site: bool, verbosity: int, **options: object) -> None:
        if site:
            findings = site_findings() or [Finding("ok", "site", "no data found that would stay on one node")]
        else:
            findings = list(node_findings())
        count = Counter(finding.level for finding in findings)
        if format == "json":
            listed = list(map(asdict, findings))
            self.stdout.write(json.dumps({"errors": count["error"], "warnings": count["warning"], "findings": listed}))
        else:
            for finding in findings:
                if verbosity > 0 or finding.level != "ok":
                    self._show(finding)
            self.log(f"\n{pluralize(count['error'], 'error')}, {pluralize(count['warning'], 'warning')}.")
        if count["error"]:
            sys.exit(1)

    def _show(self, finding: Finding) -> None:
        style = {"ok": self.style.SUCCESS, "warning": self.style.WARNING, "error": self.style.ERROR}[finding.level]
        id = finding.id or finding.rule
        message = f"({id}) {finding.message}" if id else finding.message
        self.stdout.write(f"{style(finding.level.ljust(7))}  {finding.subject.ljust(11)}  {message}")
        if finding.hint:
            self.stdout.write(indent(f"Fix: {finding.hint}", " " * 22))
