# 8000 / hello from bottle
FROM debian:test AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3 python3-pip
RUN --mount=type=cache,target=/root/.cache/pip pip install --target=/packages bottle==0.13.2
FROM debian:test
RUN apt-get update && apt-get install -y --no-install-recommends python3
COPY --from=build /packages /packages
ENV PYTHONPATH=/packages
COPY <<END /app.py
from bottle import route, run

@route("/")
def hello():
    return "hello from bottle"

run(host="0.0.0.0", port=8000)
END
CMD ["python3", "/app.py"]
