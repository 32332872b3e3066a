from django.contrib import admin
from django.urls import URLResolver, path
from django.urls.resolvers import RoutePattern

from litefs_django.files.views import serve
from tests.support.project import cache_views, views, visits
from tests.support.project.models import Tag

admin.site.register(Tag)

urlpatterns = [
    *visits.urlpatterns,
    path("ping/", views.ping),
    path("authors/", views.authors),
    path("has/", views.has),
    path("who/", views.who),
    path("who/<path:rest>", views.who),
    path("post/", views.post),
    path("upload/", views.upload),
    path("swallow/", views.swallow_body),
    path("wsgi-input/", views.wsgi_input),
    path("drain/", views.drain),
    path("answer/", views.answer),
    path("sendfile/", views.sendfile),
    path("big/", views.big),
    path("ranged/", views.ranged),
    path("events/", views.events),
    path("slow/", views.slow),
    path("write/<str:how>/", views.write),
    path("awrite/<str:how>/", views.awrite),
    path("template/", views.template_response),
    path("mail/", views.mail),
    path("session/", views.session),
    path("begun/<str:how>/", views.begun),
    path("delayed/<str:how>/", views.delayed),
    path("report/", views.report),
    path("raw-write/", views.raw_write),
    path("counts/", views.counts),
    path("message/", views.message),
    path("thread/", views.bare_thread),
    path("handled/", views.handled),
    path("ahandled/", views.ahandled),
    path("handled-class/", views.Handled.as_view()),
    path("ahandled-class/", views.AsyncHandled.as_view()),
    path("told/", views.told),
    path("told/<str:more>/", views.told),
    path("marked/", views.marked),
    path("amarked/", views.amarked),
    path("marked-class/", views.Marked.as_view()),
    path("cached/", cache_views.cached),
    path("counted/", cache_views.counted),
    path("file/", views.file),
    path("store/", views.store),
    path("opened/<path:name>", views.opened),
    path("media/<path:name>", serve, name="media-file"),
    path("both/", views.both),
    path("twice/", views.twice),
    path("late/", views.late),
    path("broken/", views.broken),
    path("failing/", views.failing),
    # Unlike include(), this imports REST framework only when it is used: the tests start hundreds of servers.
    URLResolver(RoutePattern("rest/"), "tests.support.project.rest_views"),
    URLResolver(RoutePattern("disk/"), "tests.support.project.disk_views"),
    path("admin/", admin.site.urls),
]
