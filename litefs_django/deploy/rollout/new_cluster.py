"""Keeps new machines from starting empty in place of a site whose backup they have not found."""

from __future__ import annotations

import shlex

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.rollout.rebuilding import restored_moments

_MARKER = "/etc/litefs-site/new-site"


def mark_as_new_site(cluster: Cluster) -> None:
    """Let a first deploy that is interrupted continue without its arguments."""
    cluster.each(lambda machine: machine.change("write", _MARKER, data=b"yes"))


def _is_new_site(cluster: Cluster) -> bool:
    return any(cluster.each(lambda machine: machine.ask("content", _MARKER)).values())


def has_copied_data(cluster: Cluster) -> bool:
    """Return True if the machines' data is from an earlier attempt of a first deploy, and not from a backup."""
    return _is_new_site(cluster) and not restored_moments(cluster)


def refuse_unless_new_site(cluster: Cluster, backup: str) -> None:
    """Stop the nodes, which have restored nothing, and raise DeployError. They restore again at their next start."""
    if _is_new_site(cluster):
        return
    # A request to the socket would start the node again.
    cluster.each(lambda machine: machine.change("systemctl", "stop", "litefs-site.socket"), cluster.data_nodes)
    cluster.each(lambda machine: machine.change("systemctl", "disable", "--now", "litefs-site"))
    deploy = cluster.deploy
    arguments = [deploy.domains[0], *(deploy.machines[name] for name in deploy.data_nodes)]
    arguments += [f"--witness={deploy.machines[name]}" for name in deploy.witnesses]
    raise DeployError(
        f"The machines are new, and have found no backup in {backup}. Nothing was copied, migrated or served.\n"
        f'To restore the site, correct LITEFS["BACKUP"] or its credentials in {deploy.env_file}, and deploy again.\n'
        "If this is a new site, add its domain and machines to the command:\n"
        f"manage.py litefs_deploy {shlex.join(arguments)}"
    )
