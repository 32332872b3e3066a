"""Settings of a message board that runs on a LiteFS cluster, or on plain SQLite for development.

For development run `DEBUG=1 python manage.py runserver`. DEBUG disables LiteFS. On the nodes of a cluster set these
environment variables:

    NODE                name of this node, one of those in LITEFS_NODES
    LITEFS_NODES        the cluster as JSON: {"web1": {"ADDRESS": "10.0.0.1", "URL": "http://10.0.0.1:8000"}, ...}
    LITEFS_SECRET       at least 32 random bytes, the same on every node, with which the nodes authenticate each other
    LITEFS_MOUNT_PATH   directory of the databases (default: /litefs)
    LITEFS_DATA_PATH    directory of LiteFS's own files (default: /var/lib/litefs)
    LITEFS_RUN_PATH     directory of lock files and sockets (default: a directory in /run)
    SECRET_KEY          the same on every node, so that sessions are valid on all nodes
    ALLOWED_HOSTS       host names of the site, separated by commas

Optional everywhere: DATABASE_NAME (default: db.sqlite3), and LITEFS_FORWARDING_TIMEOUT, the time in seconds that a
request waits for a primary (default: 20).
"""

import json
import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent

DEBUG = os.environ.get("DEBUG") == "1"
SECRET_KEY = "not a secret: for development on one machine" if DEBUG else os.environ["SECRET_KEY"]
ALLOWED_HOSTS = os.environ.get("ALLOWED_HOSTS", "localhost,127.0.0.1").split(",")

# Each node shows the list of messages and its pictures from its own copy, even without a primary. All other views run
# only on the primary.
READS = ["/", "/uploads/*"]
# Without DEBUG, a missing variable is an error. Otherwise a node might serve an empty plain database.
LITEFS: dict[str, object] = {"ENABLED": False, "READS": READS}
if not DEBUG:
    LITEFS = {
        "NODE": os.environ["NODE"],
        "NODES": json.loads(os.environ["LITEFS_NODES"]),
        "READS": READS,
        "SECRET": os.environ["LITEFS_SECRET"],
        "MOUNT_PATH": os.environ.get("LITEFS_MOUNT_PATH", "/litefs"),
        "DATA_PATH": os.environ.get("LITEFS_DATA_PATH", "/var/lib/litefs"),
    }
    if "LITEFS_FORWARDING_TIMEOUT" in os.environ:
        LITEFS["FORWARDING_TIMEOUT"] = float(os.environ["LITEFS_FORWARDING_TIMEOUT"])
    if "LITEFS_RUN_PATH" in os.environ:
        LITEFS["RUN_PATH"] = os.environ["LITEFS_RUN_PATH"]

DATABASES = {
    "default": {
        "ENGINE": "litefs_django.db.backends.sqlite3",
        # On the LiteFS mount, or in BASE_DIR if LiteFS is disabled.
        "NAME": os.environ.get("DATABASE_NAME", "db.sqlite3"),
    }
}

# The nodes start empty, even if development with DEBUG has left a db.sqlite3.
SILENCED_SYSTEM_CHECKS = ["litefs_django.E070"]

# Django's default cache is local to each process, so the nodes would not share it.
CACHES = {"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}

INSTALLED_APPS = [
    "board",
    "litefs_django",
    "litefs_django.files",
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.humanize",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
]

MIDDLEWARE = [
    # First, because it forwards requests to the primary.
    "litefs_django.middleware.LiteFSMiddleware",
    "django.middleware.security.SecurityMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]

ROOT_URLCONF = "board_site.urls"
WSGI_APPLICATION = "board_site.wsgi.application"

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "board.node.context",
            ],
        },
    },
]

AUTH_PASSWORD_VALIDATORS = [
    {"NAME": "django.contrib.auth.password_validation.UserAttributeSimilarityValidator"},
    {"NAME": "django.contrib.auth.password_validation.MinimumLengthValidator"},
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
    {"NAME": "django.contrib.auth.password_validation.NumericPasswordValidator"},
]
LOGIN_URL = "login"
LOGIN_REDIRECT_URL = "message-list"
LOGOUT_REDIRECT_URL = "message-list"

USE_TZ = True
TIME_ZONE = "UTC"
LANGUAGE_CODE = "en"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

STORAGES = {
    # Store uploads in the database, so that every node has them.
    "default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"},
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}

STATIC_URL = "static/"
# WhiteNoise serves the static files of the apps without collectstatic.
WHITENOISE_USE_FINDERS = True

# scrypt needs less CPU time than PBKDF2. On a busy computer, a login could exceed the demo's short FORWARDING_TIMEOUT.
PASSWORD_HASHERS = [
    "django.contrib.auth.hashers.ScryptPasswordHasher",
    "django.contrib.auth.hashers.PBKDF2PasswordHasher",
]
