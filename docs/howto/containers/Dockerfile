FROM python:3.14-slim
ENV PYTHONUNBUFFERED=1
COPY --from=flyio/litefs:0.5.14 /usr/local/bin/litefs /usr/local/bin/
RUN apt-get update && apt-get install --yes --no-install-recommends fuse3 git tzdata-legacy
# PySyncObj has no wheel, and a future setuptools will not build it.
RUN echo "setuptools<78" > /tmp/limit.txt \
    && PIP_CONSTRAINT=/tmp/limit.txt PIP_BUILD_CONSTRAINT=/tmp/limit.txt pip install --no-cache-dir pysyncobj==0.3.17

WORKDIR /srv/mysite
COPY requirements.txt .
RUN pip install --no-cache-dir --requirement requirements.txt
COPY . .
RUN SECRET_KEY=only-for-the-build python manage.py collectstatic --noinput

HEALTHCHECK --interval=2s --start-period=10m \
    CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/litefs/readiness')"]
CMD ["python", "manage.py", "litefs_run", "--migrate", "--", \
     "gunicorn", "mysite.wsgi", "--bind", "0.0.0.0:8000", "--threads", "8"]
