"""Store numbers through any node, and count them on this node."""

from django.db.models import Count, Q
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_http_methods, require_POST

import litefs_django
from litefs_django.decorators import reads
from tally.models import Number


# Without a CSRF token: browsers do not send PUT requests to other sites without their permission (CORS).
@csrf_exempt
@require_http_methods(["PUT"])
def store(request: HttpRequest, value: int) -> HttpResponse:
    Number.objects.create(value=value)
    return HttpResponse(status=201)


@reads
@csrf_exempt
@require_POST
def count(request: HttpRequest) -> JsonResponse:
    """Return the state of this node, and how many numbers up to `last` it has, except those in `unknown`.

    `twice` counts the rows that repeat a number.
    """
    status = litefs_django.status()
    unknown = [int(value) for value in request.POST["unknown"].split(",") if value]
    numbers = Number.objects.filter(value__lte=int(request.POST["last"]))
    counts = numbers.aggregate(
        found=Count("value", distinct=True, filter=~Q(value__in=unknown)),
        twice=Count("value") - Count("value", distinct=True),
    )
    return JsonResponse(
        {
            "node": status and status.name,
            "role": status and status.role,
            "lag": status and status.lag,
            **counts,
        }
    )
