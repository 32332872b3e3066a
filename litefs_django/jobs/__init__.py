"""Work outside of requests that must run on the primary: threads, cron jobs and the worker of django-tasks-db."""
