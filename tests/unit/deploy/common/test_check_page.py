import pytest

from litefs_django.deploy.common.visit import Response, page_problem

PAGES = {"/login/?next=/": Response(500), "/gone": Response(404), "/silent": Response(0)}


@pytest.mark.parametrize(
    ("location", "problem"),
    [
        ("login/?next=/", "answers /login/?next=/ with the status 500"),
        ("https://example.com/silent", "does not answer /silent"),
        ("https://other.example.com/silent", ""),
        ("/gone", ""),
        ("/", ""),
    ],
)
def test_redirects(location: str, problem: str) -> None:
    assert page_problem((PAGES | {"/": Response(302, location)}).__getitem__, "example.com", "/") == problem
