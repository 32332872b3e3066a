"""Views of REST framework, with their URLs."""

from typing import Any

from django.urls import path
from rest_framework import serializers
from rest_framework.response import Response
from rest_framework.throttling import SimpleRateThrottle
from rest_framework.views import APIView

from tests.support.project.cache_views import cache
from tests.support.project.models import Author
from tests.support.project.views import add, node


class AuthorSerializer(serializers.ModelSerializer):
    class Meta:
        model = Author
        fields = ["name"]


class Rest(APIView):
    """A REST framework view, which parses the body itself."""

    def get(self, request: Any) -> Response:
        if "write" in request.query_params:
            add(request.query_params["write"])
        return Response(AuthorSerializer(Author.objects.all(), many=True).data, headers={"X-Node": node()})

    def post(self, request: Any) -> Response:
        serializer = AuthorSerializer(data=request.data)
        serializer.is_valid(raise_exception=True)
        serializer.save()
        return Response(serializer.data, status=201, headers={"X-Node": node()})


class TwicePerDay(SimpleRateThrottle):
    cache = cache
    rate = "2/day"

    def get_cache_key(self, request: Any, view: Any) -> str:
        return str(request.query_params["key"])


class Throttled(APIView):
    throttle_classes = [TwicePerDay]

    def get(self, request: Any) -> Response:
        return Response()


urlpatterns = [path("", Rest.as_view()), path("throttled/", Throttled.as_view())]
