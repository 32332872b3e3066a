"""The settings of startproject, for production. LITEFS_BENCH_DATABASE is the database of a side without nodes."""

import json
import os

SECRET_KEY = "only for benchmarks"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "tests.benchmarks.ordinary_site",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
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
ROOT_URLCONF = "tests.benchmarks.ordinary_site." + ("timed_urls" if "LITEFS_BENCH_TIMERS" in os.environ else "urls")
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
}

if "LITEFS_BENCH_DATABASE" in os.environ:
    DATABASES = {"default": json.loads(os.environ["LITEFS_BENCH_DATABASE"])}
else:
    DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
    LITEFS = json.loads(os.environ["LITEFS_TEST_LITEFS"])
    INSTALLED_APPS.append("litefs_django")
    MIDDLEWARE.insert(0, "litefs_django.middleware.LiteFSMiddleware")
DATABASES["default"]["CONN_MAX_AGE"] = None
