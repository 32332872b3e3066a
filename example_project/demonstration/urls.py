"""URLs of the site and of the tally."""

from django.urls import path

from board_site import urls
from tally import views

urlpatterns = [
    *urls.urlpatterns,
    path("tally/", views.count),
    path("tally/<int:value>/", views.store),
]
