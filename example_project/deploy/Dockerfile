# The message board, from a checkout of the repository. compose.yaml starts three nodes of it.
FROM python:3.14-slim AS litefs
COPY pyproject.toml setup.cfg README.md LICENSE /src/
COPY litefs_django /src/litefs_django
RUN pip install "/src[build]" \
    && printf 'INSTALLED_APPS = ["litefs_django"]\nLITEFS = {}\n' > /src/minimal.py \
    && django-admin litefs_install --settings minimal --pythonpath /src

FROM python:3.14-slim
ENV PYTHONUNBUFFERED=1
# PySyncObj has no wheel, and a future setuptools will not build it.
RUN echo "setuptools<78" > /tmp/limit.txt \
    && PIP_CONSTRAINT=/tmp/limit.txt PIP_BUILD_CONSTRAINT=/tmp/limit.txt pip install --no-cache-dir pysyncobj==0.3.17
COPY --from=litefs /src /src
COPY --from=litefs /usr/local/bin/litefs-v0.5.14 /usr/local/bin/
RUN pip install --no-cache-dir /src gunicorn whitenoise
COPY example_project /src/example_project
WORKDIR /src/example_project
EXPOSE 8000
HEALTHCHECK --interval=2s --start-period=10m \
    CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/litefs/readiness')"]
CMD ["python", "manage.py", "litefs_run", "--migrate", "--", \
     "gunicorn", "board_site.wsgi", "--bind", "0.0.0.0:8000", "--workers", "2", "--threads", "8"]
