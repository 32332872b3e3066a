"""The model behind the page "LiteFS cluster" in Django's admin."""

from django.db import models


class EmptyManager(models.Manager["Node"]):
    """Keeps `dumpdata` from reading the table, which does not exist."""

    def get_queryset(self) -> models.QuerySet[Node]:
        return super().get_queryset().none()


class Node(models.Model):
    """A node of the cluster. Django's admin needs a model for permissions and log entries.

    The model has no table and no migrations.
    """

    name = models.CharField(max_length=63, primary_key=True)

    objects = EmptyManager()

    class Meta:
        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)
        permissions = [("promote_node", "Can make a node the primary")]
        verbose_name = "LiteFS node"
        verbose_name_plural = "LiteFS cluster"

    def __str__(self) -> str:
        return self.name
