"""The migrations in the plan of a real project. model/test_dry_run.py compares plans with runs."""

import json

import pytest

from litefs_django.deploy import layout
from tests.unit.deploy.checkout import FIRST, Checkout

MIGRATION = """
    from django.db import migrations as m, models
    class Migration(m.Migration):
        operations = [m.CreateModel("Item", [("id", models.AutoField(primary_key=True))])]
"""


@pytest.mark.slow
def test_the_release_is_compared_with_the_applied_migrations(checkout: Checkout) -> None:
    checkout.deploy(*FIRST)
    checkout.pretend_deployed()
    migrate = "from django.core.management import call_command\ncall_command('migrate', verbosity=0)"
    read = "import json\nfrom litefs_django.deploy.on_machine import tasks\nprint(json.dumps(tasks.read_state()))"
    state = layout.RESULT + checkout.printed_on_machine(f"{migrate}\n{read}")
    status = {"nodes": [{"name": "web1", "role": "primary", "answers": True}], "lease": {"voters": {"web1": True}}}
    answers = f"case $script in *--task=read_state*) cat state ;; *'status a'?) echo '{json.dumps(status)}' ;; esac"
    checkout.add({"../machine/ssh": answers, "../machine/state": state, "../machine/facts": "service=active"})
    checkout.add({"shop/migrations/__init__.py": "", "shop/migrations/0001_item.py": MIGRATION})
    assert "Migrations: shop.0001_item.\n  Requests: continue, unless" in checkout.deploy("--dry-run").stdout
    checkout.add({"shop/migrations/0001_item.py": 'Migration.operations += [m.DeleteModel("Item")]'})
    plan = checkout.deploy("--dry-run").stdout
    assert "Requests: wait" in plan
    assert "a rollback will not be possible: shop.0001_item deletes data" in plan
    (checkout.machine / "state").unlink()
    assert "Migrations and requests: unknown" in checkout.deploy("--dry-run").stdout
