"""A Django project for the unit tests: its databases are in memory, nothing is mounted."""

SECRET_KEY = "only for tests"
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "litefs_django",
    "litefs_django.files",
    "tests.support.project",
]
DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LITEFS = {
    "MOUNT_PATH": "/nonexistent/litefs",
    "DATA_PATH": "/nonexistent/litefs-data",
    "RUN_PATH": "/nonexistent/litefs-run",
    "LEADER_ELECTION": "static",
    "NODE": "node1",
    "NODES": {
        "node1": {"ADDRESS": "10.0.0.1", "URL": "http://10.0.0.1:8000"},
        "node2": {"ADDRESS": "10.0.0.2", "URL": "http://10.0.0.2:8000"},
        "node3": {"ADDRESS": "10.0.0.3", "URL": "http://10.0.0.3:8000"},
    },
    "PRIMARY": "node1",
    "SECRET": "only for tests, and long enough to be accepted",
}
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        },
    },
]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
STATIC_URL = "static/"
ROOT_URLCONF = "tests.unit.urls"
USE_TZ = True
